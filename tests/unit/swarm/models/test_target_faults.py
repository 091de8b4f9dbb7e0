"""When a target counts as lost or postponed, from the records that one member sees over time."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from coeld.sizing.lot_sets import to_bytes
from coeld.swarm.deployment.target_speeds import SpeedPredictor
from coeld.swarm.events import StoreListed
from coeld.swarm.models.fallbacks import Fallbacks
from coeld.swarm.models.selection import sized
from coeld.swarm.models.target_faults import LOSSES_MAX, RETRY_S, STEADY_S
from coeld.wire.demand import Priority, Want
from coeld.wire.records import DeviceRecord, ModelRecord
from tests.harness.simulated_demand import model

LARGE, SMALL = model("large", 50), model("small", 10)
"""2 GB and 400 MB."""
MODELS = {each.name: sized(each) for each in (LARGE, SMALL)}


def device(number: int, mb: int, **fields: object) -> DeviceRecord:
    usual = {"data_port": 1, "memory_budget_bytes": mb * 10**6, "installed": (*MODELS.values(),)}
    return DeviceRecord(f"{number:016x}", 1, 1, **usual | fields)


def with_large(record: DeviceRecord, serving: int = 0, failing: bool = False) -> DeviceRecord:
    slot = ModelRecord(LARGE.model, serving=to_bytes(serving), failing=failing)
    return replace(record, models=(slot,), in_use=("large",))


LAPTOP, DESKTOP, BOARDS = device(1, 500), device(2, 3000), [device(3, 1200), device(4, 1200)]


class Member:
    def __init__(self, default: str = "house", configured: bool = True) -> None:
        self.fallbacks, self.now = Fallbacks(SpeedPredictor), 0.0
        self._store = StoreListed((), default, configured)

    def sees(self, *records: DeviceRecord, after_s: float = 10.0) -> str:
        """Return the best target. The first record is this member's."""
        self.now += after_s
        self.fallbacks.step({"house": ("large", "small")}, self._store, MODELS, records, self.now)
        return self.fallbacks.ranked("house")[0]

    def loses(self, me: DeviceRecord, stay: Sequence[DeviceRecord], *leave: DeviceRecord) -> None:
        """Lose some devices one by one and find them again, as often as postpones a target."""
        self.sees(me, *stay, *leave)
        for _ in range(LOSSES_MAX):
            for count in *reversed(range(len(leave))), *range(1, len(leave) + 1):
                self.sees(me, *stay, *leave[:count], after_s=1)


@pytest.mark.parametrize(
    ("default", "configured", "alias"),
    [("large", False, "house"), ("small", False, "house"), ("small", True, ""), ("x", False, "")],
)
def test_an_implied_default_that_is_any_target_means_the_alias(default, configured, alias) -> None:
    (member := Member(default, configured)).sees(DESKTOP)
    assert member.fallbacks.default_alias == alias


def test_a_member_that_is_cut_off_from_those_that_suffice_postpones_nothing() -> None:
    (member := Member()).loses(LAPTOP, [], *BOARDS)
    assert member.fallbacks.postponed_here() == []


def test_a_needed_device_that_keeps_leaving_is_waited_for() -> None:
    (member := Member()).loses(LAPTOP, BOARDS[:1], BOARDS[1])
    assert member.fallbacks.postponed_here() == ["large"]
    assert member.fallbacks.due == member.now + STEADY_S
    assert member.sees(LAPTOP, *BOARDS, after_s=STEADY_S - 1) == "small"
    assert member.sees(LAPTOP, *BOARDS, after_s=1) == "large"


def test_outages_through_which_the_target_stays_open_do_not_count() -> None:
    (member := Member()).loses(with_large(BOARDS[0]), [], BOARDS[1])
    assert member.fallbacks.postponed_here() == []


def test_a_postponement_ends_when_the_others_are_found_to_serve_the_target() -> None:
    """The laptop has slept through the end of the fault, and its clock has stood still."""
    (member := Member()).loses(LAPTOP, BOARDS[:1], BOARDS[1])
    one, other = with_large(BOARDS[0], 1), with_large(BOARDS[1], LARGE.all_lots - 1)
    assert member.sees(LAPTOP, BOARDS[0], other) == "small"
    assert member.sees(LAPTOP, one, other) == "large"


def test_another_members_postponement_is_obeyed_beyond_its_presence() -> None:
    """A member on 0.5.0 postpones when it is cut off. To load again in its absence costs more."""
    member, old = Member(), replace(LAPTOP, wants=(Want("large", Priority.POSTPONED, 0),))
    assert [member.sees(*BOARDS, old), member.sees(*BOARDS)] == ["small"] * 2
    assert member.sees(*BOARDS, after_s=STEADY_S) == "large"


def test_a_member_with_a_count_of_its_own_does_not_wait_for_an_absent_members() -> None:
    (member := Member()).loses(BOARDS[0], [LAPTOP], BOARDS[1])
    member.sees(*BOARDS, replace(LAPTOP, wants=(Want("large", Priority.POSTPONED, 0),)))
    member.sees(*BOARDS, after_s=STEADY_S - 20)
    assert member.sees(*BOARDS, after_s=10) == "large"


@pytest.mark.parametrize("end", ["the desktop returns", "a board restarts", "time passes"])
def test_a_target_with_lost_weights_stays_unusable_while_it_is_closed(end: str) -> None:
    member, failing = Member(), [with_large(each, 1, failing=True) for each in BOARDS]
    assert member.sees(*failing, replace(DESKTOP, data_port=0)) == "small"
    assert member.sees(*failing) == member.sees(BOARDS[0], failing[1]) == "small"
    assert member.sees(*BOARDS, after_s=RETRY_S - 1) == "small"
    assert "cannot load some weights" in member.fallbacks.why_unusable("large")
    records = {
        "the desktop returns": [*BOARDS, device(2, 100)],
        "a board restarts": [BOARDS[0], replace(BOARDS[1], incarnation=2)],
    }.get(end, BOARDS)
    assert member.sees(*records, after_s=end == "time passes") == "large"


def test_a_failed_load_counts_only_if_the_target_needs_that_device() -> None:
    member, (one, other) = Member(), BOARDS
    assert member.sees(one, other, with_large(LAPTOP, failing=True)) == "large"
    assert member.sees(one, with_large(other, failing=True)) == "small"
    assert member.sees(one, with_large(other)) == "large"
    assert member.sees(with_large(one, LARGE.all_lots), with_large(other, failing=True)) == "large"


def test_a_failed_load_is_forgotten_once_its_device_has_opened_the_target_again() -> None:
    member, (one, other) = Member(), BOARDS
    member.sees(one, with_large(other, failing=True))
    member.sees(one, with_large(other))
    assert member.sees(one) == "small"
    assert member.fallbacks.why_unusable("large") == "large does not fit the running devices"


def test_an_unusable_target_is_replaced_only_by_a_later_one() -> None:
    """A broken fallback that was kept would keep the first target from opening."""
    member, broken = Member(), (ModelRecord(SMALL.model, failing=True),)
    member.sees(replace(DESKTOP, models=broken))
    assert member.fallbacks.is_passed_over("small")
    assert not member.fallbacks.is_replaced("small")
    member.sees(LAPTOP)
    assert member.fallbacks.is_replaced("large")
