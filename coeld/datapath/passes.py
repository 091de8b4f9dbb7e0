"""Passes: a request's next tokens go along its route, span by span.

A span here is the lane's; one elsewhere is a call to its device, which keeps the keys and values
of its layers, and rows go there and come back: the residual stream. Meanwhile the pass pauses, and
its thread may go on with another. What cannot be finished (a device does not answer, was restarted,
serves that span no longer) ends in SpanLost; what has been cached by then stays, and the session is
brought in line with another route (coeld.datapath.session). The device is left out for LOST_S, in
which another that serves the same span runs its layers, or this one with their owners. One that
refused is left out no longer than until there is a new table, REFUSED_S later at the earliest: it
is alive, and only the routes were out of date.

While one device runs a chunk of a long prompt, those before it on the route run the next ones
(pipeline parallelism over micro-batches: Huang et al., GPipe, 2019). In one such *wave* each span
runs its next chunk, if that has come out of the span before. Between waves others have their turn.
Chunks are those of a prompt that goes its way alone, in the same order at every span: so are the
bits.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Thread
from typing import Final

import numpy as np

from coeld.datapath.frames import POSITION_MAX, SpanCall
from coeld.datapath.partners import LOST_S, Partners
from coeld.datapath.ports import (
    OWN_LINE,
    Call,
    Lane,
    Pass,
    Pausing,
    PeerLink,
    Rows,
)
from coeld.datapath.request import PREFILL_CHUNK_TOKENS, Request
from coeld.datapath.session import Session, SpanCache, SpanLost, dispensable, route_of
from coeld.datapath.spent import Quality
from coeld.errors import CacheLost, PeerError, PeerRefused, PeerSlow
from coeld.ids import NodeId
from coeld.routes import Route, RouteTable, Span

REFUSED_S: Final = 0.3
"""As long as news of what a device serves takes."""
SETTLED_S: Final = 0.3
"""After new routes, before a request that is well takes them: more may follow."""
PAUSE_S_MAX: Final = 0.5
"""Between two tokens, for the sake of new routes. An answer whose tokens take longer to read again
stays on its route, for as long as the devices on it have their layers."""
SWITCH_S_MAX: Final = 1.0
"""The longest wait for experts that are missing on a route while there is another."""
NEWS_S: Final = 0.05
"""That the agent gets to name another route: an attempt that fails may take a second."""
NOTHING: Final[Rows] = np.zeros((0, 0), np.float32)


class Waiting:
    """A request while experts are missing on its route."""

    def __init__(self, request: Request, route: Callable[[], Route]) -> None:
        self.stalls_s, self.split, self.quality = request.stalls_s, request.split, request.quality
        self._request, self._route = request, route
        self._since_s: float | None = None

    def check(self) -> None:
        """There may be a route by now on which nothing is missing. What is missing may come in a
        moment: for half as long as another route may take it is waited."""
        self._request.check()
        now_s, session = time.monotonic(), self._request.session
        self._since_s = now_s if self._since_s is None else self._since_s
        patience_s = min(SWITCH_S_MAX, self._request.replay_s / 2)
        if session is None or now_s - self._since_s < patience_s:
            return
        if self._route() != session.route:
            raise SpanLost("experts are missing, and there is another route")


@dataclass(slots=True)
class Job:
    """What a span is to do in a pass."""

    cache: SpanCache
    at: int
    """Tokens that its rows follow."""
    x: Rows
    """(n, H)"""
    logits: int
    """Of how many of the last rows they are wanted, after the last span."""
    tokens: Sequence[int]
    """Of the rows, at the first span."""
    out: Rows | None = None
    reply: Call | None = None
    error: PeerError | None = None


class Decoder:
    """Runs requests. One thread."""

    def __init__(
        self, new_lane: Callable[[], Lane], partners: Partners, peers: PeerLink, layers: int
    ) -> None:
        self.lanes = defaultdict[int, Lane](new_lane)
        """Of each line, so that one request computes while another waits for an exchange."""
        self.lane, self.peers, self._layers = self.lanes[OWN_LINE], peers, layers
        self._partners, self._board, self._me = partners, partners.board, partners.me
        self._no_cache = self.lane.new_cache(range(0))
        self._lost_at: dict[NodeId, tuple[float, RouteTable | None]] = {}
        """When devices failed; those that refused with the table that had named them."""

    def depart(self, line: int = OWN_LINE) -> Session:
        """A session on the present route with nothing cached."""
        session = Session(self._me, self.peers, self.lane.new_cache, line)
        session.sync((), self.route())
        return session

    def inherit(self, prompt: Sequence[int], line: int) -> Session | None:
        """A session with what a group has cached of how the prompt begins, whoever led it."""
        all_here = self.route() == (Span(self._me, 0, self._layers),)
        if not all_here or (kv := self.lane.inherit(prompt)) is None:
            return None
        session = self.depart(line)
        session.adopt(kv)
        return session

    def end(self, session: Session, rests: bool) -> bool:
        """Its answer is over. Whether it is the caller's to keep: it `rests`, but not with a group
        that has computed all of it."""
        lane = self.lanes[session.line]
        if not rests:
            session.free()
        left = [lane.rest(cache.kv) for cache in session.caches if cache.kv is not None]
        lane.close()  # else every device that was ever asked has connections between all others
        if session.line != OWN_LINE:
            del self.lanes[session.line]
        return rests and not any(left)

    def in_step(self) -> bool:
        """Whether requests need a group of this device's."""
        return any(self.lane.company(s.layers) for s in self.route() if s.device == self._me)

    def sync(self, session: Session, request: Request) -> None:
        """Bring a session in line with a request's tokens and, if it has to or there are new
        routes, with the present one. Those are taken between two tokens, so that some come of each.
        """
        board, table, tokens = self._board, self._board.table, request.tokens
        if tokens is session.tokens and not session.astray:
            if table is session.looked_at or session.length + 1 < len(tokens):
                return
            if request.replay_s > PAUSE_S_MAX or time.monotonic() - board.pinned_s < SETTLED_S:
                return
        route = self.route()
        refused = any(by is not None for _at_s, by in [*self._lost_at.values()])
        session.looked_at = None if refused else table  # who refused is asked again soon
        if (tokens is not session.tokens or not session.astray) and self._outgrown(session, route):
            session.free()
        session.sync(tokens, route)

    def _outgrown(self, session: Session, route: Route) -> bool:
        """Whether the market's group has devices that lack its tokens: all have to read them."""
        table = self._board.table
        if table is None or table.group is None:
            return False
        there = {c.span: c.kv.devices for c in session.caches if c.kv is not None}
        own = (span for span in route if span.device == self._me)
        return any({*self.lane.company(s.layers)}.difference(there.get(s, ())) for s in own)

    def route(self) -> Route:
        """The table's, around devices that failed. Any thread."""
        now_s, table = time.monotonic(), self._board.table
        for node, (at_s, refused_by) in list(self._lost_at.items()):
            stale = refused_by is not None and refused_by is not table
            if now_s - at_s >= (REFUSED_S if stale else LOST_S):
                self._lost_at.pop(node, None)
        return route_of(table, self._me, self._layers, [*self._lost_at])

    @property
    def narrow(self) -> tuple[int, ...]:
        """Layers whose experts are held in fewer bits than stored."""
        table = self._board.table
        return () if table is None else table.narrow

    def step(self, session: Session, request: Request) -> Pausing[Rows]:
        """A token, a chunk, or a wave of a prompt's chunks. When all tokens have been run, the
        logits (1, V) of the last. Raises what `passing` does."""
        table = self._board.table
        if session.judged is not table:
            session.judged = table
            for cache in session.caches:
                away = cache.kv is None
                cache.spare = away and dispensable(table, cache.span, self._partners.experts)
        if session.length < len(request.prompt) and _in_waves(session, request):
            return self._wave(session, request)
        tokens = request.next_tokens(session.length, session.stop())
        ends = session.length + len(tokens) == len(request.tokens)
        return (yield from self.passing(session, tokens, int(ends), request))

    def forward(
        self, session: Session, tokens: Sequence[int], logits: int, request: Request
    ) -> Rows:
        """`passing`, to its end."""
        passing = self.passing(session, tokens, logits, request)
        while True:
            try:
                next(passing)  # what it waits for, it waits for when it goes on
            except StopIteration as end:
                found: Rows = end.value
                return found

    def passing(
        self, session: Session, tokens: Sequence[int], logits: int, request: Request
    ) -> Pausing[Rows]:
        """Append `tokens` to the caches; the logits (logits, V) of the last ones. None of use where
        none are wanted, nor where the last span is skipped: they were known before.

        Raises NotCovered when some experts stay without an owner, SpanLost when the
        session has to take another route, and Cancelled.
        """
        at, count = session.length, len(tokens)
        self._begin(session, count, request.quality)
        x: Rows | None = None
        for index, cache in enumerate(session.caches):
            if index and x is not None:
                cache.kept.add(at, x)
            if cache.length > at:
                assert cache.length >= at + count, "see Session.stop"
                x = None
                continue
            if x is None:
                x = cache.kept.get(at, count) if index else self.lane.embed(tokens)
            job = Job(cache, at, x, logits, () if index else tokens)
            if cache.kv is None:
                x = yield from self._elsewhere(session, job, request)
            elif cache.kv.devices and len(self.lanes) > 1:
                x = yield from self._aside(session, job, request)
            else:
                x = self._here(session, job, request)
            cache.length = at + count
        session.advance()
        return NOTHING if x is None else x

    def _begin(self, session: Session, count: int, quality: Quality) -> None:
        """Tell how many tokens a pass has, and how often rows leave this device: twice for a layer
        in step, and for a span elsewhere. None of an exact one are counted."""
        times = 0
        for span in session.route if quality.kl_budget > 0 else ():
            if span.device != self._me:
                times += 2
            elif self.lane.company(span.layers):
                times += 2 * len(span.layers)
        quality.begin(count, times)

    def _aside(self, session: Session, job: Job, request: Request) -> Pausing[Rows]:
        """`_here`, while other requests go on."""
        with ThreadPoolExecutor(1, "aside") as thread:
            passing = thread.submit(self._here, session, job, request)
            yield passing
        return passing.result()

    def _here(self, session: Session, job: Job, request: Request) -> Rows:
        """A span of this device: the residual stream (n, H), or logits after the last layer."""
        span, kv = job.cache.span, job.cache.kv
        assert kv is not None
        logits = max(1, job.logits) if span.stop == self._layers else 0  # spares the last experts
        kv.length = job.at
        asked = Pass(kv, job.x, range(span.first, span.stop), logits, job.tokens)
        try:
            out = self.lanes[session.line].run(asked, Waiting(request, self.route))
        except CacheLost as exc:
            job.cache.lost = True
            raise SpanLost(str(exc)) from exc
        kv.length += len(job.x)
        return out

    def _head(self, job: Job, out: Rows, request: Request) -> Rows:
        """The logits where the last rows of a pass, `out` (n, H), have come out of the last layer
        elsewhere; the same rows where none are wanted or more layers follow."""
        if not job.logits or job.cache.span.stop < self._layers:
            return out
        return self.lane.run(Pass(self._no_cache, out, range(0), job.logits), request)

    def _elsewhere(self, session: Session, job: Job, request: Request) -> Pausing[Rows]:
        """A span of another device: the same."""
        started_s, hurried = time.monotonic(), False
        try:
            reply = self._call(session, job, request)
            late_s = request.late_s if len(job.x) == 1 else None
            if late_s is not None and job.cache.spare:
                hurried = started_s + late_s < reply.deadline_s
                reply.deadline_s = min(reply.deadline_s, started_s + late_s)
            yield reply
            out = self.peers.result(reply)
        except PeerError as exc:
            late = hurried and isinstance(exc, PeerSlow)
            raise self._lost(session, job, exc, late) from exc
        request.split.away(time.monotonic() - started_s, reply.computed_us / 1e6)
        request.count(reply.traffic, job.x, out)
        return self._head(job, out, request)

    def _call(self, session: Session, job: Job, request: Request) -> Call:
        """Raises PeerError. Any thread, but each line only one at a time."""
        cache, span, x = job.cache, job.cache.span, job.x
        table = self._board.table
        address = table.addresses.get(span.device) if table is not None else None
        if address is None:
            raise PeerRefused(f"{span.device} is not in the route table any more")
        keep = max(1, job.logits) if span.stop == self._layers else len(x)
        asked = SpanCall(cache.number, job.at, span.first, span.stop, keep)
        assert asked.position + len(x) <= POSITION_MAX
        cache.asked = True
        error = request.quality.error()
        errors, line = (error, error), session.line
        return self.peers.span(span.device, address, asked, x, errors, line)

    def _lost(self, session: Session, job: Job, error: PeerError, late: bool) -> SpanLost:
        """The request has to take another route, around who failed. A device that is only late is
        not called dead."""
        node = job.cache.span.device
        refused = isinstance(error, PeerRefused)
        if not isinstance(error, CacheLost):
            self._lost_at[node] = time.monotonic(), self._board.table if refused else None
        job.cache.lost = session.astray = True
        if not refused:  # who refuses is alive
            session.lose(node)
            if late:
                self._partners.avoid(node, LOST_S)
            else:
                self._report(node, error)
        return SpanLost(str(error))

    def _report(self, node: NodeId, error: PeerError) -> None:
        """A device has failed: let the control plane name another route."""
        version = self._board.version
        self._partners.failed(node, error)
        self._board.wait(version, NEWS_S)

    def _wave(self, session: Session, request: Request) -> Rows:
        """One step of the pipeline, those elsewhere in threads of their own. The logits (1, V) of
        the prompt's last token, when that has come all the way. Raises what `passing` does, when
        every span is done."""
        jobs = self._jobs(session, request)
        entering = len(jobs[0].x) if jobs[0].cache is session.caches[0] else 0
        self._begin(session, entering, request.quality)
        started_s = time.monotonic()
        theirs: dict[NodeId, list[Job]] = {}
        for job in jobs:
            if job.cache.kv is None:
                theirs.setdefault(job.cache.span.device, []).append(job)
        threads = [
            Thread(target=self._ask, args=(session, some, request), name="wave", daemon=True)
            for some in theirs.values()
        ]
        for thread in threads:
            thread.start()
        try:
            for job in jobs:
                if job.cache.kv is not None:
                    job.out = self._here(session, job, request)
        finally:
            here_s = time.monotonic() - started_s
            for thread in threads:
                thread.join()
            waited_s = time.monotonic() - started_s - here_s
            computed_s = _arrive(session, jobs, request)
            request.split.away(waited_s, computed_s - here_s)  # no more than it waited
        for job in jobs:
            if job.error is not None:
                raise self._lost(session, job, job.error, late=False)
        assert job.out is not None, "a wave's thread has broken"
        return job.out if job.cache.kv is not None else self._head(job, job.out, request)

    def _jobs(self, session: Session, request: Request) -> list[Job]:
        """By span, first to last; at least one."""
        jobs, known = [], len(request.prompt)
        for index, cache in enumerate(session.caches):
            at = cache.length
            tokens = request.next_tokens(at) if at < len(request.prompt) else []
            stop = at + len(tokens)
            if at < stop <= known:
                x = cache.kept.get(at, stop - at) if index else self.lane.embed(tokens)
                ends = cache is session.caches[-1] and stop == len(request.prompt)
                jobs.append(Job(cache, at, x, int(ends), () if index else tokens))
            known = min(at, len(request.prompt))
        return jobs

    def _ask(self, session: Session, jobs: Sequence[Job], request: Request) -> None:
        """The jobs of one peer, one after the other. In a thread."""
        for job in jobs:
            try:
                job.reply = self._call(session, job, request)
                job.out = self.peers.result(job.reply)
            except PeerError as exc:
                job.error = exc
                return


def _in_waves(session: Session, request: Request) -> bool:
    """Is there more than one chunk of the prompt to go, and more than one device on the route? Each
    span must know all that came out of the one before."""
    if len(session.route) == 1:
        return False
    pairs = zip(session.caches, session.caches[1:], strict=False)
    known = all(cache.kept.length >= before.length for before, cache in pairs)
    left = len(request.prompt) - session.length
    return known and (left > PREFILL_CHUNK_TOKENS or session.stop() is not None)


def _arrive(session: Session, jobs: Iterable[Job], request: Request) -> float:
    """Spans are as far as they have come, and the next ones know it. What the slowest peer computed
    for, in seconds."""
    caches, computed_us = session.caches, 0
    following = dict(zip(map(id, caches), caches[1:], strict=False))
    for job in jobs:
        if job.out is None:
            continue
        job.cache.length = job.at + len(job.x)
        if (after := following.get(id(job.cache))) is not None:
            after.kept.add(job.at, job.out)
        if job.reply is not None:
            request.count(job.reply.traffic, job.x, job.out)
            computed_us = max(computed_us, job.reply.computed_us)
    session.advance()
    return computed_us / 1e6
