"""Prompts that go on from answers that are over: the tokens of reading them anew, whatever happens
between the turns."""

from random import Random

import pytest

from coeld.datapath import session
from coeld.datapath.request import Request
from coeld.engine.measure import Silent
from coeld.routes import Span
from tests.harness.span_devices import LAYERS, A, B, C, Device, forget, guest_bytes_become, table

NEVER = 1 << 30


def turn(device: Device, prompt: list[int], tokens: int = 6, reuse: bool = True) -> Request:
    request = Request("r", prompt, tokens, Silent(), cache_prompt=reuse)
    device.model.scheduler.submit(request)
    device.finish()
    return request


def swarm(device, *nodes) -> list[Device]:
    """Each runs one layer of the way."""
    devices = [device(node) for node in nodes]
    route = [Span(node, layer, layer + 1) for layer, node in enumerate(nodes)]
    for each in devices:
        each.follow(table(devices, route))
    return devices


def test_a_conversation_is_not_read_again(device) -> None:
    first, *others = swarm(device, A, B, C)
    prompt = list(range(3, 40))
    for _ in range(4):
        request = turn(first, prompt)
        assert request.tokens == turn(first, prompt, reuse=False).tokens
        prompt = [*request.tokens, 7, 8, 9]
        assert all(each.model.guests.bytes > 0 for each in others)
    assert request.reused == len(request.prompt) - 4  # what is new, and a token never run
    first.model.scheduler.resting.clear()
    assert all(guest_bytes_become(each, 0) for each in others)


@pytest.mark.parametrize("seed", range(15))
def test_whatever_happens_between_turns_the_tokens_are_those_of_one_device(device, seed) -> None:
    rng = Random(seed)
    devices, alone = [device(node) for node in (A, B, C)], device(A)
    said = [[rng.randrange(200) for _ in range(rng.randint(1, 60))] for _ in range(3)]
    for epoch in range(8):
        if epoch == 0 or rng.random() < 0.4:
            stops = sorted({rng.randint(1, LAYERS) for _ in range(2)} | {LAYERS})
            pairs = zip([0, *stops], stops, strict=False)
            route = [Span(rng.choice((A, B, C)), *pair) for pair in pairs]
            for each in devices:
                each.follow(table(devices, route, epoch=epoch + 1))
            if rng.random() < 0.5:
                devices[0].model.scheduler.reroute()
        if rng.random() < 0.2:  # a peer has let everything go
            for rests in devices[0].model.scheduler.resting.sessions:
                request = Request("r", [1], 1, Silent(), session=rests)
                forget(devices[0], request, rng.choice((B, C)))
        which = rng.randrange(3)
        prompt = said[which][: rng.choice((NEVER, NEVER, rng.randint(1, len(said[which]))))]
        prompt = [*prompt, *(rng.randrange(200) for _ in range(rng.randint(1, 5)))]
        found, expected = turn(devices[0], prompt), turn(alone, prompt, reuse=False)
        assert found.tokens == expected.tokens, f"seed={seed} epoch={epoch}"
        said[which] = found.tokens[:200]


def test_the_caches_of_a_longer_conversation_are_not_taken_for_a_short_beginning(device) -> None:
    (first,) = swarm(device, A)
    long = turn(first, [5] * 10 + list(range(60, 100)))
    assert turn(first, [5] * 10 + [1, 2]).reused == 0
    assert turn(first, [*long.tokens, 3]).reused == len(long.tokens) - 1


def test_caches_go_when_others_come_and_when_nobody_goes_on(device, monkeypatch) -> None:
    (first,) = swarm(device, A)
    rests = first.model.scheduler.resting
    for start in range(session.RESTING_MAX + 1):
        turn(first, [start] * 9)
    assert len(rests.sessions) == session.RESTING_MAX
    assert turn(first, [0] * 9).reused == 0
    assert 0 < rests.wait_s() <= session.RESTING_S
    rests.expire()
    assert len(rests.sessions) == session.RESTING_MAX
    monkeypatch.setattr(session.time, "monotonic", lambda: float("inf"))
    rests.expire()
    assert (rests.sessions, rests.wait_s()) == ([], None)


def test_two_that_go_on_from_the_same_answer_do_not_disturb_each_other(device) -> None:
    first, *_others = swarm(device, A, B, C)
    said = turn(first, list(range(30))).tokens
    requests = [Request("r", [*said, n], 6, Silent(), cache_prompt=True) for n in (1, 2, 3)]
    for request in requests:
        first.model.scheduler.submit(request)
    first.finish()
    for request in requests:
        assert request.tokens == turn(first, request.prompt, reuse=False).tokens
    assert [request.reused > 0 for request in requests] == [True, False, False]
