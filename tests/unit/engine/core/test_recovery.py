"""Requests whose experts have no owner that answers: they fail over, wait, or say why not."""

import gc
import socket
import weakref
from contextlib import suppress

import pytest
from msgspec.structs import replace

from coeld.engine.core import recovery, scheduler
from coeld.engine.parallel.rank import Rank
from coeld.errors import Interrupted, NotCovered, PeerGone
from lab.engines.layouts import Span
from lab.engines.span_devices import (
    HIGH,
    LAYERS,
    LOTS,
    LOW,
    A,
    B,
    C,
    Device,
    gathered,
    routed,
    table,
)


def meanwhile(device: Device, happens) -> None:
    """Each time that it waits for news, a second passes."""
    board = device.model.board
    board.wait = lambda *_: (board.clock.advance(1), happens())


def impatient(device: Device) -> None:
    device.scheduler.patience_s = 0.05


@pytest.fixture
def lacking(device) -> Device:
    made = device(A, lots=LOTS[1:], call_deadline_s=0.3)
    made.follow(table([made]))
    return made


def test_a_new_route_table_ends_the_wait_and_the_stall_is_recorded(device, expected) -> None:
    asked, owner = device(A, lots=LOTS[1:]), device(B)
    asked.follow(table([asked]))
    meanwhile(asked, lambda: gathered([asked, owner]))
    request = asked.ask()
    assert (request.listener.tokens, len(request.stalls.durations_s)) == (expected, 1)


def test_loading_the_experts_here_ends_the_wait(lacking, expected) -> None:
    meanwhile(lacking, lacking.model.hold_everything)
    assert lacking.answer() == expected


@pytest.mark.parametrize(("moves_s", "ends_s"), [(0, 2), (3, 5), (99, 2 * recovery.PATIENCES_MAX)])
def test_the_wait_begins_anew_whenever_the_swarm_comes_further_and_has_an_end(
    lacking, moves_s: int, ends_s: int
) -> None:
    waited_s = 0

    def a_second_passes() -> None:
        nonlocal waited_s
        waited_s += 1
        if waited_s <= moves_s:
            lacking.model.board.progressed()

    meanwhile(lacking, a_second_passes)
    with pytest.raises(NotCovered, match="could not be reached"):
        lacking.answer()
    assert waited_s == ends_s


def test_an_uncovered_layer_fails_with_the_missing_bytes(lacking) -> None:
    impatient(lacking)
    lacking.follow(replace(table([lacking]), missing_bytes=70))
    with pytest.raises(NotCovered, match=" 1 MB of memory") as caught:
        lacking.answer()
    assert caught.value.missing_bytes == 70


def test_an_only_owner_that_never_answers_ends_a_request_too(lacking, device) -> None:
    impatient(lacking)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        lacking.follow(replace(table([lacking, device(B)]), addresses={B: frozen.getsockname()}))
        with pytest.raises(NotCovered, match="could not be reached"):
            lacking.answer()
    assert set(lacking.failed) == {B}


def test_a_cancelled_request_waits_no_longer(lacking) -> None:
    request, waits = lacking.submit(), []
    meanwhile(lacking, lambda: waits.append(request.cancelled.set()))
    lacking.finish()
    assert (request.listener.tokens, len(waits)) == ([], 1)


@pytest.fixture
def replicated(device) -> list[Device]:
    """The first two are a group, and the third is the standby of the second."""
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C, lots=HIGH)]
    return routed(devices, [Span((A, B), 0, LAYERS)])


def test_the_standby_is_asked_at_once_when_the_owner_is_gone(replicated, expected) -> None:
    asked, owner, _replica = replicated
    owner.server.close()
    meanwhile(asked, pytest.fail)
    assert (asked.answer(), asked.failed) == (expected, [B])


def test_a_holder_that_refuses_is_replaced_once_the_agent_says_so(replicated, expected) -> None:
    asked, owner, _replica = replicated
    owner.model.experts.drop(HIGH[:1])
    meanwhile(asked, lambda: asked.follow(replace(asked.model.board.table, absent=frozenset({B}))))
    assert (asked.answer(), asked.failed) == (expected, [])


def test_the_standby_is_asked_when_the_owner_joins_but_never_computes(replicated, expected) -> None:
    def broken(*_asked) -> None:
        raise PeerGone("it cannot")

    asked, owner, _replica = replicated
    owner.model.runner.forward = broken
    assert asked.answer() == expected


@pytest.mark.parametrize("times", [recovery.SETBACKS_MAX, recovery.SETBACKS_MAX + 1])
def test_replays_may_take_any_time_but_not_fail_for_ever(device, monkeypatch, times: int) -> None:
    asked, prompt, forward, left = device(A), [7] * 200, Rank.forward, [*range(times)]
    expected, asked.scheduler.patience_s = asked.answer(3, prompt), 0

    def failing(self, batch, *more):
        if batch.segments[0].position + len(batch.segments[0].keys) > 200 and left:
            asked.model.kv.flush()
            raise Interrupted(f"fault {left.pop()}")
        return forward(self, batch, *more)

    monkeypatch.setattr(Rank, "forward", failing)
    if times > recovery.SETBACKS_MAX:
        with pytest.raises(NotCovered, match=r"one after the other \(fault 0"):
            asked.answer(3, prompt)
    else:
        assert asked.answer(3, prompt) == expected


@pytest.mark.parametrize("failure", ["in a pass", "between passes", "no owner"])
def test_errors_do_not_keep_dropped_experts_in_memory(replicated, monkeypatch, failure) -> None:
    asked, owner, replica = replicated
    held = weakref.ref(asked.model.experts.held)
    impatient(asked)
    forward = Rank.hidden_states

    def dying(rank, *arguments):
        if rank._local is owner.model.local:
            rank.abort()
            raise PeerGone("it fails")
        return forward(rank, *arguments)

    gc.disable()  # a long-running engine rarely collects its oldest objects
    try:
        if failure == "in a pass":
            monkeypatch.setattr(Rank, "hidden_states", dying)
        else:
            asked.answer()
            owner.server.close()
        if failure == "no owner":
            replica.server.close()
        with suppress(NotCovered):
            asked.answer()
        asked.model.experts.drop(LOTS)
        assert held() is None
    finally:
        gc.enable()


def test_a_prefill_keeps_its_group_while_a_rank_loads_experts(device) -> None:
    asked, owner = device(A, lots=LOTS[2:]), device(B)
    gathered([asked, owner])
    request = asked.submit(prompt=[7] * 600)
    asked.scheduler.turn()
    pipeline = asked.scheduler.pipeline
    asked.model.experts.load(LOTS[1:2])
    asked.scheduler.turn()
    assert (asked.scheduler.pipeline, request.computed) == (pipeline, 4 * scheduler.CHUNK_TOKENS)
    asked.finish()
    assert request.listener.tokens == device(C).answer(prompt=[7] * 600)
