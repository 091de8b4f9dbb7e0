"""What engines were computing when they died shows which requests to refuse, stop or isolate."""

import pytest

from coeld.wire.deaths import WorkItem, fatal_requests, stopped_requests, suspected_requests


def passing(attempt: int, position: int, *trace_ids: int):
    return tuple(WorkItem(each, attempt, position, position + 1, True) for each in trace_ids)


def sampling(attempt: int, position: int, trace_id: int):
    return (WorkItem(trace_id, attempt, position, position + 1, False),)


FATAL = {
    "two devices": ([[passing(1, 5, 7)], [passing(2, 5, 7)]], {7}),
    "one device": ([[passing(1, 5, 7), passing(2, 5, 7)]], set()),
    "its sampler": ([[sampling(1, 5, 7), sampling(2, 5, 7)]], {7}),
    "its sampler once": ([[sampling(1, 5, 7), passing(2, 5, 7)]], set()),
    "at once": ([[passing(1, 5, 7)], [passing(1, 5, 7)]], set()),
    "progress": ([[passing(1, 5, 7)], [passing(2, 6, 7)]], set()),
    "a replay": ([[passing(1, 6, 7)], [passing(2, 5, 7)]], set()),
    "batched": ([[passing(1, 5, 7, 8)], [passing(2, 5, 7, 8)]], set()),
    "isolated": ([[passing(1, 5, 7, 8)], [passing(2, 5, 8)]], {8}),
    "beside an answer": (
        [[passing(1, 5, 7) + sampling(1, 0, 8), passing(2, 9, 7) + sampling(2, 0, 8)]],
        {8},
    ),
    "beside two bad requests": (
        [[passing(1, 5, 7) + sampling(1, 0, 8)], [passing(2, 5, 7) + sampling(1, 0, 9)]],
        set(),
    ),
}
STOPPED = {
    "twice": ([[passing(1, 5, 7)], [passing(2, 5, 7)]], set()),
    "one device": ([[passing(attempt, 5, 7) for attempt in (1, 2, 3)]], {7}),
    "three devices": ([[passing(attempt, 5, 7)] for attempt in (1, 2, 3)], {7}),
    "all ranks twice": ([[passing(1, 5, 7), passing(2, 5, 7)]] * 3, set()),
    "two tokens": ([[passing(attempt, attempt // 2, 7) for attempt in range(4)]], set()),
    "batched": ([[passing(attempt, 5, 7, 8) for attempt in (1, 2, 3)]], set()),
}


@pytest.mark.parametrize(("by_device", "expected"), FATAL.values(), ids=FATAL)
def test_which_crashes_make_a_request_fatal(by_device, expected) -> None:
    assert fatal_requests(by_device) == expected


@pytest.mark.parametrize(("by_device", "expected"), STOPPED.values(), ids=STOPPED)
def test_which_deaths_stop_a_request(by_device, expected) -> None:
    assert stopped_requests(by_device) == expected


def test_only_requests_that_shared_a_death_are_isolated() -> None:
    by_device = [[passing(1, 5, 7, 8)], [passing(2, 5, 9)]]
    assert suspected_requests(by_device) == {7: 6, 8: 6}
