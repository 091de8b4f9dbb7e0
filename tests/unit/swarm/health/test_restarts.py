"""A request waits for a few restarts, and for more if other requests have caused them."""

import pytest

from coeld.swarm.health.restarts import RESTARTING_S_MAX, RESTARTS_MAX, RestartBudget
from coeld.wire.deaths import DEATHS_MAX, WorkItem
from coeld.wire.health import RelapseRecord
from coeld.wire.records import DeviceRecord

ME, UNLIMITED = 1, 20


def passing(trace_id: int, number: int, position: int) -> WorkItem:
    return WorkItem(trace_id, number, position, position + 1, in_pass=True)


def restarts_allowed(death_of, step_s: float = 0.0) -> int:
    budget, deaths = RestartBudget(ME, 0.0), ()
    for number in range(UNLIMITED):
        deaths = tuple(filter(None, (*deaths, death_of(number))))[-DEATHS_MAX:]
        record = DeviceRecord("a" * 16, 1, 1, relapse_record=RelapseRecord(kills=deaths))
        if not budget.take([record], number * step_s):
            return number
    return UNLIMITED


CAUSES = {
    "unknown": (lambda _n: (), RESTARTS_MAX),
    "its own passes": (lambda n: (passing(ME, n, n),), RESTARTS_MAX),
    "a shared batch": (lambda n: (passing(ME, n, n), passing(100 + n, n, 0)), RESTARTS_MAX),
    "passes of others": (lambda n: (passing(100 + n, n, 0),), UNLIMITED),
    "their grammars": (lambda n: (passing(ME, n, n), WorkItem(100 + n, n, 0, 1, False)), UNLIMITED),
    "stopped ones": (lambda n: (passing(ME, n, n), passing(100 + n // 3, n, 0)), UNLIMITED),
}


@pytest.mark.parametrize(("death_of", "allowed"), CAUSES.values(), ids=CAUSES)
def test_only_deaths_without_another_cause_use_up_restarts(death_of, allowed: int) -> None:
    assert restarts_allowed(death_of) == allowed


def test_a_stream_of_bad_requests_does_not_hold_another_for_ever() -> None:
    assert restarts_allowed(CAUSES["passes of others"][0], RESTARTING_S_MAX / 10) == 10
