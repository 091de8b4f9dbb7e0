"""Requests whose experts have no owner that answers: they take replicas, wait, or say why not."""

import gc
import socket
import weakref
from contextlib import nullcontext, suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from coeld.common.errors import Interrupted, NotCovered, PeerGone, Regroup
from coeld.engine import scheduler
from coeld.engine.distributed.rank import Rank
from tests.harness.span_devices import LOTS, A, B, C, Device, gathered, table


def meanwhile(device: Device, happens) -> None:
    """Each time that it waits for news."""
    device.model.board.wait = lambda *_: happens()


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
    assert (request.listener.tokens, len(request.stalls_s)) == (expected, 1)


def test_loading_the_experts_here_ends_the_wait(lacking, expected) -> None:
    meanwhile(lacking, lacking.model.hold_everything)
    assert lacking.answer() == expected


@pytest.mark.parametrize(("moves_s", "ends_s"), [(0, 2), (3, 5), (99, 2 * scheduler.PATIENCES_MAX)])
def test_the_wait_begins_anew_whenever_the_swarm_comes_further_and_has_an_end(
    lacking, monkeypatch, moves_s: int, ends_s: int
) -> None:
    clock = SimpleNamespace(waited_s=0, monotonic=lambda: 1e9 + clock.waited_s)
    for module in ("engine.scheduler", "engine.distributed.board"):
        monkeypatch.setattr(f"coeld.{module}.time", clock)

    def a_second_passes() -> None:
        clock.waited_s += 1
        routes, count = table([lacking]), len(LOTS) - min(clock.waited_s, moves_s)
        lacking.follow(replace(routes, owners={lot: routes.owners[lot] for lot in LOTS[:count]}))

    meanwhile(lacking, a_second_passes)
    with pytest.raises(NotCovered, match="could not be reached"):
        lacking.answer()
    assert clock.waited_s == ends_s


def test_an_uncovered_layer_fails_with_the_missing_bytes(lacking) -> None:
    impatient(lacking)
    lacking.follow(replace(table([lacking]), missing_bytes=70))
    with pytest.raises(NotCovered, match="70 bytes") as caught:
        lacking.answer()
    assert caught.value.missing_bytes == 70


def test_an_only_owner_that_never_answers_ends_a_request_too(lacking, device, monkeypatch) -> None:
    monkeypatch.setattr("coeld.engine.distributed.partners.BARRED_S", 0.0)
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
    """The first lacks a lot, and would ask the second for it."""
    devices = [device(A, lots=LOTS[1:]), device(B), device(C)]
    for each in devices:
        each.follow(table(devices))
    return devices


def test_a_replica_is_asked_at_once_when_the_owner_is_gone(replicated, expected) -> None:
    asked, owner, _replica = replicated
    owner.server.close()
    meanwhile(asked, pytest.fail)
    assert (asked.answer(), asked.failed) == (expected, [B])


def test_a_replica_is_asked_for_what_the_owner_has_given_away(replicated, expected) -> None:
    asked, owner, _replica = replicated
    owner.model.experts.drop(LOTS[:1])
    assert (asked.answer(), asked.failed) == (expected, [])


def test_a_replica_is_asked_when_the_owner_joins_but_never_computes(replicated, expected) -> None:
    def broken(*_asked) -> None:
        raise PeerGone("it cannot")

    asked, owner, _replica = replicated
    owner.model.runner.forward = broken
    assert asked.answer() == expected


@pytest.mark.parametrize("times", [scheduler.SETBACKS_MAX, scheduler.SETBACKS_MAX + 1])
def test_replays_may_take_any_time_but_not_fail_for_ever(device, monkeypatch, times: int) -> None:
    asked, prompt, forward, left = device(A), [7] * 200, Rank.forward, [*range(times)]
    expected, asked.scheduler.patience_s = asked.answer(3, prompt), 0

    def failing(self, batch, *more):
        if batch.segments[0].position + len(batch.segments[0].keys) > 200 and left:
            asked.model.kv.flush()
            raise Interrupted(f"fault {left.pop()}")
        return forward(self, batch, *more)

    monkeypatch.setattr(scheduler, "CHUNK_S", 0.0)
    monkeypatch.setattr(Rank, "forward", failing)
    if times > scheduler.SETBACKS_MAX:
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


def test_shares_that_change_again_and_again_do_not_end_a_replay(device, monkeypatch) -> None:
    asked, prompt, forward = device(A), [7] * 200, Rank.forward
    expected, left = asked.answer(3, prompt), [*range(4 * scheduler.SETBACKS_MAX)]

    def regrouping(self, batch, *more):
        """Twice in a row after every first chunk."""
        if left and (
            len(left) % 2 or batch.segments[0].position + len(batch.segments[0].keys) > 200
        ):
            asked.model.kv.flush()
            raise Regroup(f"change {left.pop()}")
        return forward(self, batch, *more)

    monkeypatch.setattr(scheduler, "CHUNK_S", 0.0)
    monkeypatch.setattr(scheduler, "RETRY_S", 0.0)
    monkeypatch.setattr(Rank, "forward", regrouping)
    assert asked.answer(3, prompt) == expected


def test_a_prefill_keeps_its_group_while_a_rank_loads_experts(device, monkeypatch) -> None:
    asked, owner = device(A, lots=LOTS[2:]), device(B)
    gathered([asked, owner])
    monkeypatch.setattr(scheduler, "CHUNK_S", 0.0)
    request = asked.submit(prompt=[7] * 500)
    asked.scheduler.turn()
    pipeline = asked.scheduler.pipeline
    asked.model.experts.load(LOTS[1:2])
    asked.scheduler.turn()
    assert (asked.scheduler.pipeline, request.computed) == (pipeline, 2 * scheduler.CHUNK_TOKENS)
    asked.finish()
    assert request.listener.tokens == device(C).answer(prompt=[7] * 500)


@pytest.mark.parametrize("changes", [5, 99])
def test_changing_shares_renew_the_patience_up_to_its_end(device, monkeypatch, changes) -> None:
    asked, forward = device(A), Rank.forward
    expected, asked.scheduler.patience_s = asked.answer(), 2
    clock = SimpleNamespace(waited_s=0, monotonic=lambda: 1e9 + clock.waited_s)
    monkeypatch.setattr(scheduler, "time", clock)
    meanwhile(asked, lambda: None)

    def regrouping(*arguments):
        if clock.waited_s < changes:
            clock.waited_s += 1
            raise Regroup("again")
        return forward(*arguments)

    monkeypatch.setattr(Rank, "forward", regrouping)
    with pytest.raises(NotCovered) if changes == 99 else nullcontext():
        assert asked.answer() == expected
