"""Loading and letting go while an answer is under way: the decoder waits for neither."""

import os
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from coeld.engine.model.weights import NICENESS, side_by_side
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import FLOWING_S, OpenModel
from coeld.ids import Lot
from lab.engines.span_devices import PROMPT, ROUTES, A, B, C, Device, routed
from lab.waiting import WAIT_S, until


class Gate:
    """Stops whoever passes until it is opened."""

    def __init__(self) -> None:
        self.reached, self.opened = threading.Event(), threading.Event()

    def __call__(self, *_anything) -> None:
        self.reached.set()
        assert self.opened.wait(WAIT_S)


@pytest.fixture
def asked(device) -> Device:
    return device(A)


@pytest.fixture
def model(asked) -> OpenModel:
    return asked.model


def test_what_is_still_in_memory_is_not_read_again(asked, model, expected, monkeypatch) -> None:
    listener = asked.until(asked.submit(), 5).listener
    monkeypatch.setattr(model.experts._store, "read", None)
    of_a_pass = model.experts.held
    model.experts.drop([Lot(0, 0)])
    model.experts.load([Lot(0, 0)])
    del of_a_pass
    asked.finish()
    assert listener.tokens == expected


def test_what_was_dropped_is_in_memory_until_no_pass_runs_on_it(
    model, expected, monkeypatch
) -> None:
    held, run = weakref.ref(model.experts.held.weights[Lot(1, 0)][0]), model.runner.forward

    def dropping(*arguments):
        model.experts.drop([Lot(1, 0)])
        assert held() is not None
        return run(*arguments)

    monkeypatch.setattr(model.runner, "forward", dropping)
    assert int(logits_of(model, PROMPT, [8]).argmax()) == expected[0]
    assert held() is None
    assert model.plan == "1 graph, 1 cut"


def test_a_pass_that_is_the_last_to_hold_a_lot_does_not_wait_for_the_disk(
    model, monkeypatch
) -> None:
    experts, gate, read = model.experts, Gate(), model.experts._store.read
    experts.drop([Lot(2, 0)])
    of_a_pass = [experts.held]
    experts.drop([Lot(1, 0)])
    monkeypatch.setattr(experts._store, "read", lambda *arguments: gate() or read(*arguments))
    with ThreadPoolExecutor(2) as threads:
        threads.submit(experts.load, [Lot(2, 0)])
        assert gate.reached.wait(WAIT_S)
        try:
            threads.submit(of_a_pass.clear).result(WAIT_S)
        finally:
            gate.opened.set()


def test_work_side_by_side_comes_back_in_order_and_fails_in_its_turn() -> None:
    gate = Gate()

    def work(item: int) -> int:
        if item == 0:
            gate()  # finishes after item 1, which runs beside it
        elif item == 1:
            gate.opened.set()
        elif item == 3:
            raise ValueError("three")
        return item * item

    values = side_by_side(work, range(1000))
    assert [next(values) for _ in range(3)] == [0, 1, 4]
    with pytest.raises(ValueError, match="three"):
        next(values)


def test_loading_gives_way_while_tokens_flow(asked, model) -> None:
    own = os.getpriority(os.PRIO_PROCESS, os.getpid())

    def nice(_item: int) -> int:
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())

    def niceness() -> set[int]:
        return set(side_by_side(nice, range(4), model.is_answering))

    assert niceness() == {own}
    asked.until(asked.submit(), 6)
    assert niceness() == {min(own + NICENESS, 19)}
    asked.finish()
    assert niceness() == {own}
    assert os.getpriority(os.PRIO_PROCESS, threading.get_native_id()) == own


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_every_device_of_a_route_gives_way_until_the_answer_stalls(device, route) -> None:
    asked, *others = routed([device(node) for node in (A, B, C)], route)
    request = asked.until(asked.submit(), 1)
    assert not any(each.model.is_answering() for each in others)
    asked.until(request, 6)
    assert all(each.model.is_answering() for each in others)
    asked.scheduler._close(abort=True)
    until(lambda: not any(each.model.is_answering() for each in others), "the stages have closed")


def test_a_request_that_waits_is_no_reason_to_give_way(asked, model) -> None:
    asked.until(asked.submit(), 6)
    assert model.is_answering()
    model.board.clock.advance(FLOWING_S)
    assert not model.is_answering()
