"""Decides how long the scheduler retries after failures, and how a request ends if it gives up.

There is one way to recover, whether a device failed, the layout changed or memory ran out: the
scheduler closes the pipeline, builds a new one, and opens all requests again. That takes a few
round trips. A rank that has taken over shards restores them from copies
(coeld.engine.parallel.kv_copies.restore), and the tokens after the last copy are replayed, as a
prefill.

When a KV cache is full, its copies and unpinned pages are gone already. The newest request is then
preempted, and resumes later.

A running answer moves to a new layout at once if that costs at most `EngineLimits.replay_s_max`.
Otherwise it stays on the old one until it ends, or until the old weights are dropped.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.core.request import FinishReason, Request
from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.parallel.router import Route, Router
from coeld.engine.parallel.transport.board import RouteBoard, not_covered
from coeld.errors import (
    CacheFull,
    CoeldError,
    Diverged,
    Excluded,
    NanOnOneDevice,
    NotCovered,
    Overflowed,
    Overloaded,
    PeerError,
    RowsMissing,
    WrongResult,
)
from coeld.ids import NodeId

ATTEMPTS_MIN: Final = 4
"""However short the patience, it can take this many attempts to find the device that has failed."""
PATIENCES_MAX: Final = 6
"""A swarm that loads lost experts recovers step by step, and each step renews the patience."""
SETBACKS_MAX: Final = 10
"""A request fails when more of its replays than this are interrupted."""
DIVERGENCES_MAX: Final = 1
"""If ranks disagree and no culprit can be replaced, a request is computed again this often."""
HARDWARE_ADVICE: Final = (
    "Run `coeld doctor --fix` on the devices, and check their power, cooling and overclocking."
)


class Recovery:
    """Keeps the state of a scheduler's attempts to recover. Time is passed in."""

    def __init__(self, board: RouteBoard, router: Router, kv: KVCache) -> None:
        self._board, self._router, self._kv = board, router, kv
        self._retried: dict[Request, int] = {}
        """These requests were computed up to these positions when a stage returned NaN."""
        self.failures = 0
        """Counts the failed attempts since the last batch that succeeded."""

    def avoid_culprit(self, error: PeerError, active: Sequence[Request]) -> None:
        if isinstance(error, Diverged):
            if not error.is_flushed:
                self.discard_pages(active, error.node)
            if not self._router.exclude(error):
                for request in active:
                    request.stalls.divergences += 1
        elif not isinstance(error, Overflowed):
            self._router.failed(error)

    def discard_pages(self, affected: Sequence[Request], culprit: NodeId | None = None) -> None:
        """Flush the KV cache, unless only a test is affected. The next opening flushes the other
        stages too."""
        if not all(request.is_test for request in affected):
            self._kv.flush(culprit)

    def find_nan(
        self, error: Overflowed, active: Sequence[Request], me: NodeId
    ) -> tuple[Request, WrongResult] | None:
        """Try the standby of a stage that has returned NaN. If that has not helped, return the
        request that is likely to be the cause, with the most tokens in flight, and its error."""
        self.discard_pages(active)
        in_flight = [each for each in active if each.scheduled > each.computed] or active
        if error.node and not self._retried:
            self._router.suspect = error.node
            self._retried = {request: request.scheduled for request in in_flight}
            return None
        request = max(in_flight, key=lambda each: each.scheduled - each.computed)
        failure = self.nan_error(request, error.node or me, is_alone=False)
        self._retried, self._router.suspect = {}, None
        return request, failure

    def nan_error(self, request: Request, node: NodeId, is_alone: bool) -> WrongResult:
        """Return the error of a request for which this device has computed NaN."""
        error = (NanOnOneDevice if is_alone else WrongResult)(
            "The answer was stopped because the model computed NaN or infinity. It may overflow on "
            f"this input, its weights may be damaged, or a device may be faulty. {HARDWARE_ADVICE}"
        )
        earlier = self._router.suspect if request in self._retried else None
        error.nodes = tuple({node, earlier or node})
        return error

    def forget(self, request: Request) -> None:
        """Note that a request has ended. If it was being retried, that has proved nothing."""
        if request in self._retried:
            self._retried, self._router.suspect = {}, None

    def record_progress(self, request: Request, now_s: float) -> None:
        """Note that a batch of the request has succeeded. A stall ends only beyond the replay."""
        if request in self._retried and request.computed >= self._retried[request]:
            self._passed_nan(request)
        request.stalls.failing_s = None
        if request.computed <= request.reached:
            return
        request.reached = request.computed
        request.stalls.setbacks = 0
        if request.stalls.since_s is not None:
            request.stalls.durations_s.append(now_s - request.stalls.since_s)
            request.stalls.since_s = None

    def _passed_nan(self, request: Request) -> None:
        """Blame the suspect once all requests have got past its NaN."""
        del self._retried[request]
        if not self._retried:
            why = "it has computed NaN, and a second attempt has not"
            self._router.exclude(Diverged(why, self._router.suspect))
            self._router.suspect = None

    def record_failure(
        self, active: Sequence[Request], began_s: float, now_s: float, patience_s: float
    ) -> list[Request]:
        """Count a failed attempt that began at `began_s`. Return the requests to give up."""
        self.failures += 1
        for request in active:
            if request.stalls.failing_s is None:
                request.stalls.setbacks += 1
                request.stalls.failing_s = now_s
            if request.stalls.since_s is None:
                request.stalls.since_s = max(request.stats.committed_s, began_s)
        return [request for request in active if self._is_hopeless(request, now_s, patience_s)]

    def outcome(
        self, request: Request, error: PeerError, route: Route, patience_s: float
    ) -> FinishReason | CoeldError:
        """Return how a request ends that has been given up after this error."""
        if isinstance(error, Diverged | Excluded):
            return wrong_result(str(error))
        if isinstance(error, CacheFull):
            return _out_of_memory(request, error, route)
        table = self._board.table
        if table is not None and table.missing_bytes:
            return not_covered(table.missing_bytes)
        if isinstance(error, RowsMissing):
            advice = "Bring back a device that has it, or run the model's `coeld model add` again."
            return NotCovered(f"The model cannot answer: {error}. {advice}")
        if request.stalls.setbacks > SETBACKS_MAX:
            what = "The devices that run this model's layers fail one after the other"
        else:
            what = f"Experts could not be reached for {patience_s:g} s"
        advice = "the swarm is re-organising or a link is down. See `coeld status`, and ask again."
        return NotCovered(f"{what} ({error}): {advice}", 0)

    def _is_hopeless(self, request: Request, now_s: float, patience_s: float) -> bool:
        if request.stalls.setbacks > SETBACKS_MAX or request.stalls.divergences > DIVERGENCES_MAX:
            return True
        assert request.stalls.failing_s is not None
        renewed_s = max(request.stalls.failing_s, self._board.progressed_s) + patience_s
        latest_s = request.stalls.failing_s + PATIENCES_MAX * patience_s
        return now_s >= min(renewed_s, latest_s) and self.failures >= ATTEMPTS_MIN


def are_finite(logits: Rows, hidden: Rows) -> bool:
    """Check a request's outputs. Logits other than the largest may be -inf. The hidden states count
    too, because the LM head quantizes them, which can hide a NaN."""
    return not len(logits) or bool(
        np.isfinite(logits.max(axis=1)).all() & np.isfinite(hidden).all()
    )


def wrong_result(why: str) -> WrongResult:
    return WrongResult(f"The answer was stopped because it may be wrong: {why}. {HARDWARE_ADVICE}")


def _out_of_memory(request: Request, error: CacheFull, route: Route) -> FinishReason | CoeldError:
    moved = request.route not in (None, route.stages)
    if request.generated and not (moved or request.is_remote):
        return "length"
    who = "A device has left, and the others have" if moved else "A device has"
    return Overloaded(
        f"{who} no memory for {len(request.tokens)} tokens ({error}). See `coeld status`. "
        "Shorten the prompt, add a device, or free memory there."
    )
