"""The scheduler: which request runs next. One turn gives every request one step at most.

A step is a chunk of a prompt or one token, so a long prompt does not silence the answers that are
already streaming. While a peer runs a span of one request's step, others go on here and at other
peers: several answers together keep several devices busy. Each request's calls have a line of their
own, so a peer runs them side by side, and so does a group: one computes while the sums of another
are on their way. Not thread-safe: the decoder's thread owns it.

Before each step the request's session is brought in line with its tokens and the present route
(coeld.datapath.session), of which nothing is said twice.
"""

import sys
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Final

from coeld.datapath.passes import Decoder
from coeld.datapath.ports import OWN_LINE, Awaited, Pausing
from coeld.datapath.request import Cancelled, FinishReason, Request
from coeld.datapath.session import Resting, Session, SpanLost, new_number
from coeld.datapath.spent import Split
from coeld.errors import CoeldError, NotCovered

WAITING_MAX: Final = 64
"""Requests: who comes later is refused, for it would wait for long."""
IN_STEP_MAX: Final = 8
"""Requests at once that have a group: each has connections between all of its devices."""
LOOK_S: Final = 0.002
"""Between two looks at passes in step, while calls are waited for as well."""
ASTRAY_S_MAX: Final = 20.0
"""For how long one token may lose route after route: a swarm that takes over twice in a row is
whole again before."""
LOSSES_MIN: Final = 10
"""And how many it must have lost by then: one rebuild of a long KV cache can take all that time."""
TOKEN_GAIN: Final = 1 / 16
"""Of each token in what one takes: some seconds of a slow device, and no single pause shows."""


class Scheduler:
    """The requests under way, and those that wait for them, in order."""

    def __init__(self, decoder: Decoder) -> None:
        self._decoder = decoder
        self.active: list[Request] = []
        self.waiting: deque[Request] = deque()
        self.active_max = WAITING_MAX
        """Answered at once; more wait."""
        self.tokens_max = sys.maxsize
        """Of all caches together before another request begins, or another's caches are kept."""
        self.resting = Resting()
        self.token_s = 0.0
        """What a token of a lone answer takes, smoothed; 0: none was decoded."""
        self.turned_s = float("-inf")
        """When the last turn ended."""

    def submit(self, request: Request) -> None:
        request.tokens = list(request.prompt)
        self.waiting.append(request)
        self._admit()

    def full(self) -> bool:
        """Whether no more may wait."""
        self._admit()
        return len(self.waiting) >= WAITING_MAX

    def _admit(self) -> None:
        """Begin with those whose turn it is."""
        for gone in [request for request in self.waiting if request.cancelled.is_set()]:
            self.waiting.remove(gone)
        while self.waiting and len(self.active) < self.active_max:
            tokens = len(self.waiting[0].prompt) + sum(len(one.tokens) for one in self.active)
            if self.active and tokens > self.tokens_max:
                return
            if len(self.active) >= IN_STEP_MAX and self._decoder.in_step():
                return
            self.active.append(self.waiting.popleft())

    def turn(self) -> None:
        """Go on with every request until at least one has done its step. Ended ones leave, and only
        then are their listeners told."""
        while self.active:
            ended = [self._advance(request) for request in list(self.active)]
            if any(ended):
                break
            self._wait([r.awaited for r in self.active if r.awaited is not None])
        self.turned_s = time.monotonic()

    def _wait(self, awaited: Sequence[Awaited]) -> None:
        """For any of them."""
        passes = [each for each in awaited if isinstance(each, Future)]
        if calls := [each for each in awaited if not isinstance(each, Future)]:
            self._decoder.peers.ready(calls, time.monotonic() + LOOK_S if passes else float("inf"))
        else:
            wait(passes, return_when=FIRST_COMPLETED)

    def _ready(self, awaited: Awaited) -> bool:
        if isinstance(awaited, Future):
            return awaited.done()
        return bool(self._decoder.peers.ready([awaited], 0.0))

    def fail_all(self, error: CoeldError) -> None:
        """Afterwards nothing of theirs is left."""
        for request in self.waiting:
            request.listener.failed(request, error)
        self.waiting.clear()
        for request in list(self.active):
            if isinstance(request.awaited, Future):
                request.cancelled.set()
                wait([request.awaited])
            elif request.awaited is not None:
                self._decoder.peers.give_up(request.awaited)
            self._end(request, error)
        self.resting.clear()

    def reroute(self) -> None:
        """Routes have changed."""
        self.resting.reroute(self._decoder.route())

    def _advance(self, request: Request) -> bool:
        """Go on with a request's step, if it can. Whether that has come to its end."""
        if request.awaited and not self._ready(request.awaited):
            return False
        outcome: FinishReason | CoeldError | None = None
        try:
            if request.step is None:
                request.check()
                request.step = self._step(request)
            request.awaited = next(request.step)
            return False
        except StopIteration as end:
            outcome = end.value
        except Cancelled:
            request.cancelled.set()
        except SpanLost as lost:
            outcome = self._lose(request, lost)
        except CoeldError as exc:
            outcome = exc
        request.step = request.awaited = None
        if outcome is not None or request.cancelled.is_set():
            self._end(request, outcome)
        return True

    def _end(self, request: Request, outcome: FinishReason | CoeldError | None) -> None:
        """None: it was cancelled, and nobody listens."""
        self.active.remove(request)
        session, request.session, request.step, request.awaited = request.session, None, None, None
        failed = isinstance(outcome, CoeldError)
        rests = request.cache_prompt and not failed and not request.quality.kl_budget
        if session is not None and self._decoder.end(session, rests):
            self.resting.keep(session, self._decoder.narrow)
        if isinstance(outcome, CoeldError):
            request.listener.failed(request, outcome)
        elif outcome is not None:
            request.listener.done(request, outcome)
        self._admit()

    def _lose(self, request: Request, lost: SpanLost) -> NotCovered | None:
        """The next step takes another route. The error, when that is of no use."""
        if request.session is not None:
            request.session.astray = True
        self.resting.clear()  # perhaps a peer has no room for this one beside them
        now_s = time.monotonic()
        if request.lost_since_s is None:
            request.lost_since_s, request.losses = now_s, 0
        request.losses += 1
        if now_s - request.lost_since_s < ASTRAY_S_MAX or request.losses < LOSSES_MIN:
            return None
        return NotCovered(
            f"The devices that run this model's layers fail one after the other ({lost}): the "
            "swarm is re-organising or a link is down. See coeld status, and ask again.",
            0,
        )

    def _step(self, request: Request) -> Pausing[FinishReason | None]:
        """Prefill a chunk or decode a token. Why the request has ended, if it has."""
        started_s = time.monotonic()
        session = request.session or self._begin(request)
        self._decoder.sync(session, request)
        before = session.length
        logits = yield from self._decoder.step(session, request)
        whole = session.length == len(request.tokens)  # else the prompt goes on, or what is re-run
        self._time(request, started_s, whole, session.length - before)
        if not whole:
            if not request.generated:
                request.progress(session.length)
            return None
        return self._emit(request, request.chooser.choose(logits[0]))

    def _begin(self, request: Request) -> Session:
        """That of an ended answer that the prompt goes on from, or a new one."""
        lines = {other.session.line for other in self.active if other.session is not None}
        line = new_number() if OWN_LINE in lines else OWN_LINE
        if request.cache_prompt:
            found = self.resting.take(request.prompt, self._decoder.narrow, lines)
            found = found or self._decoder.inherit(request.prompt, line)
            if found is not None:
                self._decoder.sync(found, request)
                request.session, request.reused = found, found.length
                self._spare()
                return found
        self._spare()
        request.session = self._decoder.depart(line)
        return request.session

    def _spare(self) -> None:
        """What rests goes when those under way need its memory."""
        resting = sum(session.length for session in self.resting.sessions)
        if resting and resting + sum(len(one.tokens) for one in self.active) > self.tokens_max:
            self.resting.clear()

    def _time(self, request: Request, started_s: float, whole: bool, tokens: int) -> None:
        """Keep count of what a step took."""
        now_s = time.monotonic()
        if not request.generated:
            request.prefill_s += now_s - started_s
            request.decoding_since_s = now_s
            if whole:
                request.prefill_split, request.split = request.split, Split()
        elif whole:
            request.decode_s = now_s - request.decoding_since_s
            if tokens == len(self.active) == 1 and request.lost_since_s is None:
                gain = TOKEN_GAIN if self.token_s else 1
                self.token_s += gain * (now_s - started_s - self.token_s)
        if whole and request.lost_since_s is not None:
            request.stalls_s.append(now_s - request.lost_since_s)
            request.lost_since_s = None

    def _emit(self, request: Request, token: int) -> FinishReason | None:
        if token in request.eos_tokens:
            return "stop"
        request.tokens.append(token)
        if request.listener.token(token) or request.chooser.complete:
            return "stop"
        over = request.generated >= request.tokens_max or request.chooser.repeats
        return "length" if over else None
