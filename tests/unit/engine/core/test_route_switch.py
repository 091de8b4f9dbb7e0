"""When running requests move to a better route, with the limits that ship."""

import math

import pytest

from coeld.engine.core.route_switch import RouteChange, RouteSwitch, time_to_next_copy_s
from coeld.engine.model.limits import EngineLimits

RETURNING = RouteChange(30.0, 2.0, False, False, is_losing_device=False, is_reachable=True)
LEAVING = RETURNING._replace(is_losing_device=True)
NEW_LAYOUT = RETURNING._replace(changes_layout=True, next_copy_s=math.inf)
CASES = {
    "a device leaves shortly before a copy": (LEAVING, False),
    "it leaves long before": (LEAVING._replace(next_copy_s=3.0), True),
    "it has left": (LEAVING._replace(is_reachable=False), True),
    "a return waits longer": (RETURNING._replace(next_copy_s=14.0), False),
    "but not for ever": (RETURNING._replace(next_copy_s=16.0), True),
    "a short replay waits for no copy": (RETURNING._replace(replay_s=0.5), True),
    "a new layout, short replay": (NEW_LAYOUT._replace(replay_s=0.5), True),
    "a new layout, long replay": (NEW_LAYOUT._replace(replay_s=0.6), False),
    "other bits, at any cost": (NEW_LAYOUT._replace(changes_bits=True), True),
}


@pytest.mark.parametrize(("change", "is_due"), CASES.values(), ids=CASES)
def test_a_switch_waits_only_if_that_saves_a_long_replay(change, is_due) -> None:
    assert RouteSwitch(EngineLimits()).is_due(change, 100.0) == is_due


def test_the_earliest_deadline_holds_until_a_reset() -> None:
    switch = RouteSwitch(EngineLimits())
    assert not switch.is_due(RETURNING, 100.0)
    assert not switch.is_due(LEAVING, 101.0)
    assert switch.is_due(RETURNING, 102.0)
    switch.reset()
    assert not switch.is_due(LEAVING, 102.0)


@pytest.mark.parametrize(
    ("computed", "has_state", "tokens"),
    [(66, False, 1), (67, False, math.inf), (74, False, math.inf), (75, False, 56), (67, True, 64)],
)
def test_no_draft_can_skip_the_moment_after_a_copy(computed, has_state, tokens) -> None:
    assert time_to_next_copy_s(computed, 0.5, has_state, draft_max=7) == tokens * 0.5
