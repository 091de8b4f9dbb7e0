"""Fetching KV pages between real engines: what is reused, and what a stuck source costs."""

import threading
from random import Random
from types import SimpleNamespace

import pytest

from coeld.engine.core.opener import POLL_S
from coeld.engine.model.batch import RowCount
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.limits import EngineLimits
from coeld.engine.parallel.kv_copies.copier import Copier
from coeld.engine.parallel.transport import frames
from lab.engines.layouts import Span
from lab.engines.span_devices import LAYERS, A, B, C, drain, random_tokens, routed
from lab.waiting import until
from tests.harness.cached_turns import begin, finishes, turn

FULL = 4 * PAGE_TOKENS
PROMPT, OTHER = (random_tokens(Random(seed), FULL + 9) for seed in range(2))
ROUTES = {"replicas": (), "stage": [Span(B, 0, LAYERS)], "group": [Span((A, B), 0, LAYERS)]}


@pytest.fixture
def no_copies(monkeypatch) -> None:
    monkeypatch.setattr(Copier, "_copy", lambda *_: True)


def intercept(device, kind, before) -> list:
    """Call `before` whenever the device gets a copy request of this kind. Return those so far."""
    seen, make = [], device.model.copier.service

    def service():
        inner = make()

        def handle(request):
            if isinstance(request, kind):
                seen.append(request)
                before()
            return inner.handle(request)

        return SimpleNamespace(handle=handle)

    device.model.copier.service = service
    return seen


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_a_stuck_bystander_delays_one_new_prompt_and_no_running_answer(
    device, exact, no_copies, cache_clock, thaw, route
) -> None:
    asked, other, stuck = routed([device(node, call_deadline_s=600) for node in (A, B, C)], route)
    listings = intercept(stuck, frames.ListCopies, thaw.wait)
    running = asked.until(begin(asked, PROMPT[:9], 20), 2)
    new = begin(asked, PROMPT)
    asked.until(running, 20)
    ranks = 2 if route is ROUTES["group"] else 1
    until(lambda: len(listings) == ranks)
    assert new.sequence is None
    cache_clock.advance(4 * 600)
    assert finishes(asked)
    later = begin(asked, OTHER)
    assert finishes(asked)
    assert len(listings) == ranks, "it is not asked again"
    assert all(map(exact, (running, new, later)))
    assert (asked.failed, asked.scheduler.router.avoided) == ([], {})
    thaw.set()
    until(lambda: not asked.model.fetcher.late() | other.model.fetcher.late())


@pytest.mark.timing
def test_the_next_turn_on_another_replica_is_cached_beside_a_stuck_one(
    device, exact, no_copies, thaw
) -> None:
    stuck, first, second = routed([device(node, call_deadline_s=2) for node in (A, B, C)])
    history = turn(first, PROMPT).tokens
    intercept(stuck, frames.CopyRequest, thaw.wait)
    request = turn(second, history + OTHER[:PAGE_TOKENS])
    assert request.stats.reused == FULL
    assert exact(request)


@pytest.mark.parametrize(("page_s", "reused_pages"), [(50.0, 4), (20.0, 1)])
def test_pages_are_awaited_only_while_they_come_faster_than_they_are_computed(
    device, exact, no_copies, cache_clock, page_s, reused_pages
) -> None:
    """Each page takes 40 s to arrive, which is within the call deadline."""
    holder, asked = routed([device(A), device(B)])
    turn(holder, PROMPT)
    allowed = threading.Semaphore(0)
    fetches = intercept(holder, frames.FetchCopy, allowed.acquire)
    asked.scheduler.times.prefill_token_s = page_s / PAGE_TOKENS
    request = begin(asked, PROMPT)
    asked.scheduler.turn()
    for page in range(min(4, reused_pages + 1)):
        until(lambda page=page: len(fetches) > page)
        cache_clock.advance(40)
        asked.model.board.clock.advance(max(POLL_S))
        asked.scheduler.turn()
        assert (request.sequence is None) == (page < reused_pages)
        allowed.release()
    assert finishes(asked)
    assert request.stats.reused == reused_pages * PAGE_TOKENS
    assert asked.model.fetcher.late() == ({A} if reused_pages < 4 else set())
    cache_clock.advance(EngineLimits().fetch_retry_s)
    assert not asked.model.fetcher.late()
    assert exact(request)


def test_pages_evicted_during_a_fetch_come_from_a_device_that_answered_later(
    device, exact, no_copies, thaw
) -> None:
    first, later, asked = devices = [device(node) for node in (A, B, C)]
    for holder in first, later:
        turn(holder, PROMPT)

    def evict() -> None:
        first.model.kv.trim(first.model.kv.limit_bytes)
        thaw.set()
        until(lambda: not any(each.name == "fetch.list" for each in threading.enumerate()))

    intercept(later, frames.ListCopies, thaw.wait)
    intercept(first, frames.FetchCopy, evict)
    routed(devices)
    request = turn(asked, PROMPT)
    assert request.stats.reused == FULL
    assert exact(request)


def test_a_fetch_goes_on_if_its_source_has_just_moved_a_page_here(device, exact, no_copies) -> None:
    source, asked = routed([device(A), device(B)])
    turn(source, PROMPT)
    old, new = source.model.kv, asked.model.kv
    first = old.copies.longest()[0]

    def move_first_page() -> None:
        if shards := first.held:
            path = new.copies.path_named(new.formats[asked.scheduler.kv_bits], [first.digest], 1)
            assert new.store(path, 0, old.read(first, shards), new.epoch)
            old.drop(first, shards)

    intercept(source, frames.FetchCopy, move_first_page)
    request = turn(asked, PROMPT)
    assert request.stats.reused == FULL
    assert exact(request)


def test_a_request_that_is_cancelled_during_its_fetch_leaves_nothing(
    device, no_copies, thaw
) -> None:
    holder, asked = routed([device(A), device(B)])
    turn(holder, PROMPT)
    fetches = intercept(holder, frames.FetchCopy, lambda: len(fetches) < 2 or thaw.wait())
    request = begin(asked, PROMPT)
    asked.scheduler.turn()
    until(lambda: len(fetches) == 2)
    request.cancelled.set()
    asked.finish()
    drain(asked)
    until(lambda: not any(each.name == "fetch" for each in threading.enumerate()))


def test_a_device_that_starts_after_a_flush_fetches_what_came_since(device) -> None:
    holder, asked = device(A), device(B)
    holder.model.kv.flush()
    turn(holder, PROMPT)
    holder.model.copier.close()
    routed([holder, asked])
    assert turn(asked, PROMPT).stats.reused == FULL


def test_the_copier_gives_up_on_a_stuck_standby(device, thaw) -> None:
    hasty = EngineLimits(copy_reply_deadlines=0.002)
    stuck, owner = routed([device(A), device(B, limits=hasty)], ROUTES["stage"])
    listings = intercept(stuck, frames.CopyRequest, thaw.wait)
    turn(owner, PROMPT[:70])
    until(lambda: listings)
    drain(owner)
    assert owner.model.copier.left_out == [A]


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_pages_that_onnx_runtime_had_a_part_in_serve_no_native_route(device, exact, route) -> None:
    devices = native, inexact = routed([device(A), device(B)], route)
    inexact.model.use_backend("onnxruntime")
    asked = native if route else inexact
    assert turn(asked, PROMPT).stats.rows[RowCount.ONNXRUNTIME]
    assert turn(asked, PROMPT).stats.reused >= FULL
    drain(*routed(devices))
    request = turn(native, PROMPT)
    assert request.stats.reused == 0
    assert exact(request)


def test_a_running_answer_keeps_its_pages_when_a_native_standby_takes_over(device) -> None:
    asked, lost = routed([device(A), device(B)], ROUTES["stage"])
    lost.model.use_backend("onnxruntime")
    request = asked.until(begin(asked, PROMPT), 3)
    drain(lost)
    lost.close()
    asked.finish()
    assert request.stats.computed_tokens < len(PROMPT) + PAGE_TOKENS
