"""What `coeld remove` refuses before it replaces the key."""

import pytest

from coeld.agent.joining.removal import Removal, select
from coeld.agent.joining.roster import RosterEntry
from coeld.errors import BadRequest

GARAGE = RosterEntry("519bb0cbb0ed0491", "garage", 0)
OLD_GARAGE = RosterEntry("77c2e1d03f6a8845", "garage", 0)
ATTIC = RosterEntry("a3f09d27c6514e8b", "attic", 86_400)
OWN = "desk", "0123456789abcdef"


@pytest.mark.parametrize(
    ("removal", "present", "away", "reason"),
    [
        (Removal("garag", gone=True), [GARAGE], [], "no such device 'garag'; did you mean garage?"),
        (Removal("ATTIC", gone=True, yes=True), [], [ATTIC], "did you mean attic?"),
        (Removal("519bb0cbb0ed0492", gone=True), [GARAGE], [], f"did you mean {GARAGE.id}?"),
        (Removal("shed", gone=True), [GARAGE], [ATTIC], "Known members: attic, garage."),
        (Removal("", gone=True), [], [], "add --unknown"),
        (Removal(ATTIC.id), [GARAGE], [], "no such device"),
        (Removal("attic"), [GARAGE], [ATTIC], "add --gone"),
        (Removal("garage"), [GARAGE, OLD_GARAGE], [], "several devices"),
        (Removal("garage", gone=True, yes=True), [], [GARAGE, OLD_GARAGE], "several devices"),
        (Removal("garage", gone=True, only_gone=True), [GARAGE], [], "it is running"),
        (Removal("desk", unknown=True), [GARAGE], [], "is this device"),
        (Removal("garage"), [GARAGE], [ATTIC], f"are away: attic (id {ATTIC.id}, last seen 19"),
        (Removal("shed", unknown=True), [GARAGE], [ATTIC], "asks for confirmation"),
    ],
)
def test_mistakes_are_refused(
    removal: Removal, present: list[RosterEntry], away: list[RosterEntry], reason: str
) -> None:
    with pytest.raises(BadRequest) as refusal:
        select(removal, present, away, OWN)
    assert reason in str(refusal.value)


@pytest.mark.parametrize(
    ("removal", "present", "away", "removed", "locked_out"),
    [
        (Removal("garage"), [GARAGE, ATTIC], [], [GARAGE], []),
        (Removal("garage", gone=True), [GARAGE], [], [GARAGE], []),
        (Removal(GARAGE.id), [GARAGE, OLD_GARAGE], [], [GARAGE], []),
        (Removal("attic", gone=True), [GARAGE], [ATTIC], [ATTIC], []),
        (Removal("garage", gone=True), [GARAGE], [OLD_GARAGE], [OLD_GARAGE], []),
        (Removal("garage", yes=True), [GARAGE], [ATTIC], [GARAGE], [ATTIC]),
        (Removal(ATTIC.id, gone=True), [GARAGE], [], [], []),
        (Removal("garage2", unknown=True), [GARAGE], [], [], []),
    ],
)
def test_intended_removals_pass(
    removal: Removal,
    present: list[RosterEntry],
    away: list[RosterEntry],
    removed: list[RosterEntry],
    locked_out: list[RosterEntry],
) -> None:
    assert select(removal, present, away, OWN) == (removed, locked_out)
