"""A conversation belongs to its group: any device goes on with it, and none reads it again."""

import pytest

from coeld.datapath.request import Request
from coeld.datapath.session import RESTING_MAX
from coeld.engine import conversations
from coeld.engine.measure import Silent
from tests.harness.span_devices import DEADLINE_S, PROMPT, A, B, C, gathered


@pytest.fixture
def three(device):
    devices = [device(node) for node in (A, B, C)]
    gathered(devices, (3, 1, 1))
    return devices


def begin(asked, prompt) -> Request:
    request = Request("turn", list(prompt), 6, Silent(), cache_prompt=True)
    asked.model.scheduler.submit(request)
    return request


def turn(asked, prompt, others=()) -> Request:
    request = begin(asked, prompt)
    asked.finish()
    at_rest(others)
    return request


def at_rest(devices) -> None:
    for kept in (each.model.conversations for each in devices):
        with kept._changed:
            assert kept._changed.wait_for(lambda kept=kept: not kept._used, DEADLINE_S)


def read(request: Request) -> int:
    """Tokens of its prompt that went through the layers."""
    return request.quality.tokens - request.generated + 1


def test_each_turn_may_go_to_another_device(three, device) -> None:
    alone, history = device(A), turn(three[0], PROMPT, three).tokens
    for asked in (three[1], three[0], three[0], three[2]):
        request = turn(asked, [*history, 40, 41], three)
        assert (request.reused, read(request)) == (len(history) - 1, 3)
        assert request.listener.tokens == alone.answer(6, request.prompt)
        history = request.tokens


def test_it_outlives_the_asked_device_in_mid_answer(three, device) -> None:
    first = begin(three[0], PROMPT)
    while first.generated < 3:
        three[0].model.scheduler.turn()
    three[0].close()
    at_rest(three[1:])
    again = turn(three[1], PROMPT)
    assert read(again) == 1
    assert again.listener.tokens == device(A).answer(6)


def test_a_device_that_has_missed_a_turn_adds_nothing_of_its_own_version(three, device) -> None:
    history = turn(three[0], PROMPT, three).tokens
    gathered(three[:2])
    turn(three[0], [*history[:-4], 50, 51, 52, 53], three)
    gathered(three)
    request = turn(three[2], [*history, 60])
    assert read(request) > len(history)
    assert request.listener.tokens == device(A).answer(6, request.prompt)


def test_a_device_that_joins_takes_part_from_the_next_turn(three) -> None:
    gathered(three[:2])
    history = turn(three[0], PROMPT, three).tokens
    gathered(three)
    turn(three[0], [*history, 60])
    assert three[0].pool.stats()[C].calls == 6


def test_few_are_kept_and_not_for_ever(three, monkeypatch) -> None:
    monkeypatch.setattr(conversations, "RESTING_S", 0.0)
    kept, sizes = three[1].model.conversations, []
    for token in range(RESTING_MAX + 2):
        turn(three[0], [10 + token] * 5, three)
        sizes.append(kept.bytes)
    assert sizes[-1] == RESTING_MAX * sizes[0] > 0
    kept.expire()
    assert kept.bytes == 0


def test_those_that_rest_give_way_to_one_that_needs_the_memory(three) -> None:
    turn(three[0], [10] * 9, three)
    one = three[1].model.guests.bytes_max = three[1].model.conversations.bytes
    turn(three[0], [11] * 9, three)
    assert three[1].model.conversations.bytes == one
    assert three[0].pool.stats()[B].calls == 12
