"""Runs a model's requests: admits them, and takes their tokens through the pipeline in batches.

Each turn has three steps, as in nano-vllm. It *schedules* a batch (coeld.engine.core.batching),
*runs* it (coeld.engine.parallel.pipeline), and *postprocesses* the outputs: each request samples
its next token. As many batches are in flight as the pipeline has stages.

An answer gets drafts (coeld.engine.core.speculation) while it is the only one and has a batch to
itself. A draft head serves only a *lone* request, beside which no other is active. See
coeld.engine.core.prompt_images for images, and coeld.engine.core.recovery for what follows a
failure.
"""

import math
import zlib
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coeld.engine.core.batch_inputs import embed_with_images, take_batch
from coeld.engine.core.batching import (
    BatchPlan,
    TimeSharing,
    is_answering,
    is_decoding,
    next_batch,
    pipeline_chunk,
    ready_to_open,
    stages_needed,
)
from coeld.engine.core.boundary import RequestBoundary
from coeld.engine.core.drafter import Drafter, with_history
from coeld.engine.core.drill import drill_refused, follow_drill
from coeld.engine.core.ngram_prefetch import RowPrefetcher
from coeld.engine.core.opener import Opener
from coeld.engine.core.pass_times import PassTimes
from coeld.engine.core.recovery import Recovery, are_finite, wrong_result
from coeld.engine.core.request import FinishReason, Request
from coeld.engine.core.request_stats import ExactSums
from coeld.engine.core.route_switch import RouteChange, RouteSwitch, time_to_next_copy_s
from coeld.engine.model.batch import DRAFT_TOKENS_MAX, PRIVATE, TOKEN_BITS, Batch, Usage
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.parallel.pipeline import Pending, Pipeline
from coeld.engine.parallel.rank import Local
from coeld.engine.parallel.router import Route, Router
from coeld.errors import (
    CacheFull,
    CoeldError,
    EngineGone,
    Overflowed,
    PeerBusy,
    PeerError,
    PeerRefused,
)
from coeld.sizing.facts import BATCH_TOKENS_MAX, CHUNK_TOKENS
from coeld.wire.fair_queue import FairQueue
from coeld.wire.health import KEEP_S
from coeld.wire.routes import ACTIVE_MAX, active_max

RETRY_S: Final = 0.05
"""Attempts after failures are this far apart; a new route table ends the wait."""
IMAGE_POLL_S: Final = 0.05
"""While all requests wait for their images, new ones are taken in at this interval."""


class Flight(NamedTuple):
    """Describes a batch that is in the pipeline."""

    requests: list[Request]
    batch: Batch
    draft: list[int]
    usage: Usage
    started_s: float
    result: Pending


class Scheduler:
    """Owns the requests of one open model. It is not thread-safe."""

    def __init__(self, local: Local, patience_s: float, kv_bits: int = 16) -> None:
        self._local = local
        self._board, self._clock = local.peers.board, local.peers.board.clock
        self.kv_bits = kv_bits

        self.patience_s = patience_s
        self.active_max = ACTIVE_MAX
        self.is_limit_per_stage = False
        self.chunk_tokens_min = local.offloader.demand.chunk_tokens
        self.speculate = False
        self.drafter: Drafter | None = None
        """Any thread may set it."""
        self.ngrams: RowPrefetcher | None = None

        self.active: list[Request] = []
        self.waiting = FairQueue[Request]()
        self._fitting = ACTIVE_MAX
        """Memory was last seen to hold this many requests."""
        self.preemptions = 0

        self.router = Router(local.peers.health, self._board, local.experts)
        self._opener = Opener(local.kv, self.router, self._clock, local.limits)
        self._cached_route: Route | None = None
        self._route_inputs: object = None
        self._switch = RouteSwitch(local.limits)
        self.pipeline: Pipeline | None = None
        self._idle_since_s: float | None = None
        self._hand_over_by_s: float | None = None
        self._flights: deque[Flight] = deque()
        self._batches = 0
        self.turned_s = float("-inf")
        """The last batch came back at this time."""
        self.latest: tuple[list[int], int] = [], 0
        """Holds the keys of the request that was computed last, and how many are cached."""
        self.times = PassTimes()
        self._exact_sums = ExactSums()
        self._sharing = TimeSharing()
        self._recovery = Recovery(self._board, self.router, local.kv)

    @property
    def token_s(self) -> float:
        return self.times.token_s

    def submit(self, request: Request) -> None:
        self.waiting.add(request, request.ticket)
        self.admit()

    def hand_over(self) -> None:
        """End the requests of other members so that they continue elsewhere, once that is cheap."""
        self._hand_over_by_s = self._clock() + self._local.limits.hand_over_wait_s

    def rest(self, idle_s: float = KEEP_S) -> None:
        """Close a pipeline that has been idle for so long."""
        if self._idle_since_s is not None and self._clock() - self._idle_since_s >= idle_s:
            self._close(abort=False)

    def turn(self) -> None:
        """Fill the pipeline and take one batch out of it, or make one attempt to recover."""
        version, began_s = self._board.version, self._clock()
        for request in self.active:
            if request.optional and self._local.activity.wait_s:
                request.cancelled.set()
        for request in [each for each in self.active if each.cancelled.is_set()]:
            if request.is_remote and request.tag & PRIVATE:
                self._close(abort=True)  # its entry may be cut off, and continue it elsewhere
            self._end(request, None)
        if self._hand_over_by_s and began_s + self._next_copy_s() >= self._hand_over_by_s:
            self._fail(EngineGone("it is stopping"), lambda request: request.is_remote)
        if why := self.router.own_wrong_result():
            self._fail(wrong_result(why), lambda request: not request.is_test)
        self._follow_deaths()
        for request in [each for each in self.active if each.drill]:
            before = self.router.left_out
            error = follow_drill(request, len(self.active), self._local, self.router)
            if self.router.left_out != before:
                self._close(abort=True)
            if error:
                self._end(request, error)
        try:
            if self.active:
                self._step(version)
        except PeerError as exc:
            self._recover(exc, version, began_s)
        if not self.active:
            self._go_idle()

    def fail_all(self, error: CoeldError) -> None:
        self._fail(error, lambda _request: True)
        self._go_idle()
        self.rest(0.0)

    def _fail(self, error: CoeldError, is_meant: Callable[[Request], bool]) -> None:
        for request in [*filter(is_meant, self.waiting)]:
            self.waiting.discard(request)
            request.listener.failed(request, error)
        for request in [*filter(is_meant, self.active)]:
            self._close(abort=True)  # first, so that its private pages stay for a successor
            self._end(request, error)

    def _follow_deaths(self) -> None:
        if table := self._board.table:
            for request in [*self.active]:
                stop = table.suspected_requests.get(request.trace_id, 0)
                request.is_suspected = request.computed < stop
                if refusal := table.refusal(request.trace_id):
                    self._end(request, refusal)

    def _boundary(self, request: Request, drafted: int = 0) -> RequestBoundary:
        work = request.work(request.computed + drafted, in_pass=False)
        return RequestBoundary(partial(self._end, request), work)

    # ---- schedule, run, postprocess ---------------------------------------------------------

    def _step(self, version: int) -> None:
        pipeline = self._current_pipeline()
        self._open(pipeline)
        self._poll_images()
        stages = len(pipeline.stages)
        chunk_tokens = self._chunk_tokens(pipeline)
        self.times.full_chunk_tokens = min(chunk_tokens, CHUNK_TOKENS)
        self._sharing.expects_request = self._opener.ends_soon
        while len(self._flights) < stages:
            plan = next_batch(
                self.active, stages, chunk_tokens, pipeline.error_allowed, self._sharing
            )
            if plan is None:
                break
            if (flight := self._run(plan, pipeline)) is None:
                self._close(abort=True)  # the others in its batch are opened again
                return
            self._flights.append(flight)
        if self._flights:
            self._postprocess(self._flights[0])
            self._flights.popleft()
        elif self._opener.fetching:
            self._board.wait(version, min(IMAGE_POLL_S, self._opener.next_poll_s))
        elif self.active:
            self._board.wait(version, IMAGE_POLL_S)

    def _chunk_tokens(self, pipeline: Pipeline) -> int:
        if pipeline.offloads or self._route().offloading:
            return BATCH_TOKENS_MAX  # every chunk reads the experts anew
        if len(pipeline.stages) > 1:
            table = self._board.table
            return pipeline_chunk(self.active, table.chunk_sizes if table else ())
        token_s = self.times.prefill_token_s
        in_time = int(self._local.limits.chunk_s / token_s) if token_s else 0
        whole_pages = in_time // PAGE_TOKENS * PAGE_TOKENS
        micro_batches = 2 if len(self._route().stages[0]) > 1 else 1
        scale = max((request.chunk_scale for request in self.active), default=1)
        least = int(scale * micro_batches * self.chunk_tokens_min)
        tokens = min(BATCH_TOKENS_MAX, max(least, whole_pages))
        if self.ngrams and len(self.active) == 1:
            return self.ngrams.chunk_tokens(self.active[0], tokens)
        return tokens

    def _run(self, plan: BatchPlan, pipeline: Pipeline) -> Flight | None:
        """Submit a batch to the stages that lack its tokens, unless one of its requests fails."""
        self._batches += 1
        self._sharing.planned(plan, self.active)
        for request in plan.considered:
            request.turn = self._batches
        requests = list(plan.counts)
        lone = requests[0] if len(self.active) == 1 else None
        draft = self._draft(requests[0], pipeline) if len(requests) == 1 else []
        if requests[0].sequence is None:
            return None
        batch = take_batch(plan, draft, self._shared_tag())
        if lone and self.drafter and self.drafter.found_head and lone.draft_room > 0:
            batch = with_history(batch, lone)

        stages = self._stages(requests)
        usage, started_s = Usage(), self._clock()
        if self.ngrams:
            batch = batch._replace(ngrams=self.ngrams.rows(requests, batch.segments))
        hidden = embed_with_images(requests, batch, self._local.runner.embed, self._boundary)
        if any(request.sequence is None for request in requests):
            return None
        if hidden is not None and self._local.runner.shape.layer_embedding:
            batch = batch._replace(embedded=hidden.tobytes())
        inline = lone is not None and not self._flights and lone.scheduled >= lone.available
        result = pipeline.submit(batch, usage, stages, hidden, inline)
        return Flight(requests, batch, draft, usage, started_s, result)

    def _draft(self, request: Request, pipeline: Pipeline) -> list[int]:
        if not (self.speculate and is_decoding(request) and request.generated > 1):
            return []
        if sum(map(is_answering, self.active)) > 1 or self._flights:
            return []
        with self._boundary(request):
            if (drafter := self.drafter) and len(self.active) == 1:
                return drafter.draft(request, pipeline, self.times)
            return request.draft(self.times.draft_cost)
        return []

    def _stages(self, requests: list[Request]) -> range:
        """Return the stages that compute a batch."""
        count = max(map(stages_needed, requests))
        for request in requests:  # a stage that computes a segment forgets the tokens after it
            request.cached[:count] = [0] * count
        return range(count)

    def _postprocess(self, flight: Flight) -> None:
        """Wait for a batch, and hand its outputs to its requests. Raises PeerError."""
        rows = flight.result()
        began_s = max(flight.started_s, self.turned_s)  # batches overlap in a pipeline
        now_s = self.turned_s = self._clock()
        self._sharing.finished(flight.requests, self.active, now_s - began_s)
        self._recovery.failures = 0
        segments = flight.batch.segments
        tokens = sum(len(segment.keys) for segment in segments)
        undisturbed = len(self.active) == 1 and flight.requests[0].stalls.since_s is None
        if flight.draft:
            flight.requests[0].stats.count_verifying(now_s - flight.started_s, self.token_s)
        self.times.record(tokens, len(flight.draft), now_s - flight.started_s, undisturbed)
        hidden = flight.usage.hidden
        hidden = rows if hidden is None else hidden[flight.batch.unscored :]
        stop = 0
        for index, (request, segment) in enumerate(zip(flight.requests, segments, strict=True)):
            start = stop
            stop += segment.outputs - flight.batch.unscored
            if request.sequence != segment.sequence:  # it has ended meanwhile
                continue
            share = len(segment.keys) / tokens
            request.stats.exact_sums = self._exact_sums
            request.stats.count_rows(flight.usage, index)
            request.stats.count_traffic(flight.usage, segment.sequence, share)
            decoding = request.generated > request.inherited
            request.stats.account(flight.usage, share, flight.started_s, now_s, decoding)
            request.stats.count_tokens(segment, len(request.prompt))
            request.computed = segment.position + len(segment.keys) - len(flight.draft)
            if not are_finite(rows[start:stop], hidden[start:stop]):
                self._recovery.discard_pages([request])
                me = self._local.me
                self._end(request, self._recovery.nan_error(request, me, request.devices == {me}))
                continue
            prefilled = request.computed > request.reached and not request.generated
            self._recovery.record_progress(request, now_s)
            self.latest = request.keys, request.computed
            if prefilled:
                request.report_prefill(self._local.offloader.demand)
            reason = None
            with self._boundary(request, len(flight.draft)):
                reason = request.consume(rows[start:stop], flight.draft)
            if reason:
                self._end(request, reason)
            elif (drafter := self.drafter) and flight.requests == self.active == [request]:
                drafter.observe(segment, request.computed, flight.usage.hidden)

    # ---- requests ---------------------------------------------------------------------------

    def admit(self) -> None:
        """Forget the waiting requests that were cancelled, and fill the free places."""
        for cancelled in [each for each in self.waiting if each.cancelled.is_set()]:
            self.waiting.discard(cancelled)
        while len(self.active) < self._fitting and (request := self.waiting.pop(self._has_room)):
            self.active.append(request)
            if not request.keys:
                request.begin(self._shared_tag())

    def _has_room(self, _client: str) -> bool:
        stages = len(self._route().stages)
        return len(self.active) < active_max(self.active_max, stages, self.is_limit_per_stage)

    def _shared_tag(self) -> int:
        """Return the cache tag of requests without a KL budget. It depends on the requantized
        layers and on the back ends: one rank with ONNX Runtime changes the pages of all."""
        layers, native = self._route().requantized, self.pipeline is None or self.pipeline.native
        if native and not layers:
            return 0
        return (zlib.crc32(repr((layers, native)).encode()) >> 2) << TOKEN_BITS

    def _open(self, pipeline: Pipeline) -> None:
        """Look new requests up in the prefix caches."""
        if all(request.sequence is not None for request in self.active):
            return
        tag = self._shared_tag()
        for request in self.active:
            if request.route is None and request.cache_prompt and request.tag != tag:
                request.begin(tag)  # it was admitted before this pipeline was built
        new, token_s = ready_to_open(self.active), self.times.prefill_token_s / len(pipeline.stages)
        for request in self._opener.open(pipeline, new, self.kv_bits, token_s):
            if not request.generated:
                request.report_prefill(self._local.offloader.demand)

    def _poll_images(self) -> None:
        """Find how far each request can be computed, and start to encode its uncached images."""
        for request in [each for each in self.active if each.sequence is not None]:
            request.available = stop = len(request.tokens)
            if request.images:
                with self._boundary(request):
                    request.available = request.images.available(request.scheduled, stop)

    def _end(self, request: Request, outcome: FinishReason | CoeldError | None) -> None:
        """Remove an active request and notify its listener. A cancelled one has no outcome."""
        self.active.remove(request)
        work = request.work(request.computed, in_pass=False)
        if request.images:
            request.images.cancel()
        if self.ngrams:
            self.ngrams.forget(request)
        sequence = self._opener.fetching.pop(request, request.sequence)
        if self.pipeline is not None and sequence is not None:
            self.pipeline.free(sequence)
        request.sequence = None
        if request.tag & PRIVATE and self.latest[0] is request.keys:
            self.latest = [], 0
        self._recovery.forget(request)
        if request.drill:
            self.router.left_out = None
        self._fitting += 1
        if isinstance(outcome, CoeldError):
            request.listener.failed(request, outcome)
        elif outcome is not None:
            with RequestBoundary(partial(request.listener.failed, request), work):
                request.listener.done(request, outcome)
        self.admit()

    # ---- the pipeline -----------------------------------------------------------------------

    def _route(self) -> Route:
        """Return the best route. It is cached, because every token needs it."""
        held = self._local.experts.held
        self.router.is_testing = any(request.is_test for request in self.active)
        router = self.router
        devices = router.avoided, router.needed, router.is_testing, router.left_out
        inputs = self._board.version, held.bits, held.requantized, held.cold, devices
        route = self._cached_route
        if route is None or inputs != self._route_inputs:
            route = self._cached_route = self.router.route()
            self._route_inputs = inputs
        return route

    def _current_pipeline(self) -> Pipeline:
        was_idle, self._idle_since_s = self._idle_since_s is not None, None
        kept = self.pipeline if was_idle else None
        if kept and not (kept.route == self._route() and kept.resume()):
            self._close(abort=True)
        if self.pipeline is not None and self._should_switch(self.pipeline.route):
            self.router.leave(self.pipeline.route)
            self._close(abort=True)
        if self.pipeline is None:
            route = self._route()
            self.router.check(route)
            self.pipeline = Pipeline(self._local, route)
        return self.pipeline

    def _should_switch(self, current: Route) -> bool:
        best = self._route()
        if best.stages == current.stages and best.requantized == current.requantized:
            self._switch.reset()
            return False
        change = RouteChange(
            replay_s=sum(request.replay_s for request in self.active),
            next_copy_s=self._next_copy_s(),
            changes_bits=best.requantized != current.requantized,
            changes_layout=best.generation != current.generation,
            is_losing_device=self.router.is_losing_device(current),
            is_reachable=self.router.is_reachable(current),
        )
        return self._switch.is_due(change, self._clock())

    def _next_copy_s(self) -> float:
        if not (self.active and self.active[0].generated):
            return math.inf
        computed, has_state = self.active[0].computed, self._local.kv.has_state
        return time_to_next_copy_s(computed, self.token_s, has_state, DRAFT_TOKENS_MAX)

    def _close(self, abort: bool) -> None:
        if self.pipeline is not None:
            self.pipeline.close(abort)
        self.pipeline = None
        self._switch.reset()
        self._flights.clear()
        self._opener.fetching.clear()
        for request in self.active:
            request.close()

    def _go_idle(self) -> None:
        if self._flights:
            self._close(abort=True)
        self._idle_since_s = self._clock()
        if self.ngrams:
            self.ngrams.rest()
        self._fitting = ACTIVE_MAX
        self._recovery.failures = 0

    # ---- failures ---------------------------------------------------------------------------

    def _recover(self, error: PeerError, version: int, began_s: float) -> None:
        """Close the pipeline, and prepare the next attempt."""
        recovery, me = self._recovery, self._local.me
        nan = recovery.find_nan(error, self.active, me) if isinstance(error, Overflowed) else None
        self._close(abort=True)
        if nan:
            self._end(*nan)
            return
        if isinstance(error, PeerRefused) and any(request.drill for request in self.active):
            self._fail(drill_refused(error), lambda request: request.drill is not None)
            return
        if isinstance(error, PeerBusy):
            self._local.activity.postpone()  # the next turn cancels the optional request
            return
        if isinstance(error, CacheFull) and len(self.active) > 1:
            self._preempt_newest()
            return
        recovery.avoid_culprit(error, self.active)
        if self.router.waits_for_hung():
            self._board.progressed_s = self._clock()
        hopeless = recovery.record_failure(self.active, began_s, self._clock(), self.patience_s)
        for request in hopeless:
            self._end(request, recovery.outcome(request, error, self._route(), self.patience_s))
        if recovery.failures > 1 and self.active:
            self._board.wait(version, RETRY_S)

    def _preempt_newest(self) -> None:
        request = self.active.pop()
        self.waiting.add(request, request.ticket._replace(has_begun=True))
        self._fitting = len(self.active)
        self.preemptions += 1
