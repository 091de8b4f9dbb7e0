"""Opens requests in a pipeline, and holds back those whose KV pages are being fetched.

An opening uses only what is in memory. If full pages are missing, the ranks look for them in the
background (coeld.engine.parallel.kv_copies.fetcher) while other requests go on. When no rank
expects any more, the request is looked up again and begins.
"""

import random
from collections.abc import Sequence
from typing import Final

from coeld.engine.core.request import Request
from coeld.engine.model.batch import PRIVATE, FetchOrder, Opening
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.limits import Clock, EngineLimits
from coeld.engine.parallel.pipeline import Pipeline
from coeld.engine.parallel.router import Router
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.wire.layout import ranks

POLL_S: Final = (0.002, 0.5)
POLL_SHARE: Final = 1 / 8
"""Ranks are polled at this share of the time waited so far, within POLL_S. A poll costs the running
answers one round trip."""
QUICK_FETCH_S: Final = 0.25
"""A fetch that finds nothing, as most do, ends within this time."""


class Opener:
    """The scheduler's thread uses it."""

    def __init__(self, kv: KVCache, router: Router, clock: Clock, limits: EngineLimits) -> None:
        self._kv, self._router, self._clock, self._limits = kv, router, clock, limits
        self.fetching: dict[Request, int] = {}
        """Maps the requests that are held back to their numbers in the pipeline."""
        self._since_s = self._poll_at_s = 0.0

    @property
    def next_poll_s(self) -> float:
        return max(0.0, self._poll_at_s - self._clock())

    @property
    def ends_soon(self) -> bool:
        return bool(self.fetching) and self._clock() - self._since_s < QUICK_FETCH_S

    def open(
        self, pipeline: Pipeline, requests: Sequence[Request], kv_bits: int, token_s: float
    ) -> list[Request]:
        """Look requests up, and return those that can begin now. A prompt's token takes `token_s`,
        or 0 if that is unknown. Raises PeerError."""
        new = {each: random.getrandbits(62) for each in requests if each not in self.fetching}
        fetched = self._poll(pipeline)
        found = self._look_up(pipeline, fetched, kv_bits, again=True)
        for request, cached in self._look_up(pipeline, new, kv_bits, again=False).items():
            if not self._start_fetch(pipeline, request, new[request], min(cached), token_s):
                found[request] = cached
        numbers = new | fetched
        for request, cached in found.items():
            if pipeline.offloads and len(request.tokens) - min(cached) <= BATCH_TOKENS_MAX:
                # Skipping stages would take a second chunk, which reads the experts again.
                cached[:] = [min(cached)] * len(cached)
            request.open(numbers[request], cached, pipeline.route.stages)
            request.devices.update(*map(ranks, pipeline.route.stages))
        return [*found]

    def _look_up(
        self, pipeline: Pipeline, numbers: dict[Request, int], kv_bits: int, again: bool
    ) -> dict[Request, list[int]]:
        """Return how many tokens of each request each stage has."""
        if not numbers:
            return {}
        sequences = [(number, each.keys[: each.first_output]) for each, number in numbers.items()]
        limits = tuple(each.first_output for each in numbers) if again else ()
        opening = Opening(
            sequences,
            kv_bits,
            limits,
            self._kv.epoch,
            fallback=self._router.fallback(),
            shared_prefixes=tuple(each.shared_prefixes for each in numbers),
            tenants=tuple(each.tenant for each in numbers),
            optional=tuple(n for each, n in numbers.items() if each.optional or each.drill),
        )
        found = pipeline.open(opening)
        return {
            request: [min(tokens, request.first_output) for tokens in cached]
            for request, cached in zip(numbers, found, strict=True)
        }

    def _start_fetch(
        self, pipeline: Pipeline, request: Request, number: int, cached: int, token_s: float
    ) -> bool:
        """Return whether any rank has started one."""
        missing = request.first_output // PAGE_TOKENS - cached // PAGE_TOKENS
        reached = request.first_output if request.ticket.has_begun else request.reached
        if not missing or (request.tag & PRIVATE and not reached):
            return False
        was_computed = reached // PAGE_TOKENS > cached // PAGE_TOKENS
        pages_min = 1 if was_computed else self._limits.fetch_pages_min
        order = FetchOrder([number], self._router.sources(), pages_min, PAGE_TOKENS * token_s)
        if not pipeline.fetch(order):
            return False
        self.fetching[request] = number
        self._since_s = self._clock()
        self._poll_at_s = self._since_s + POLL_S[0]
        return True

    def _poll(self, pipeline: Pipeline) -> dict[Request, int]:
        """Remove and return the requests whose fetches have ended."""
        if not self.fetching or self.next_poll_s:
            return {}
        pending = pipeline.fetch(FetchOrder([*self.fetching.values()]))
        now_s = self._clock()
        pause_s = POLL_SHARE * (now_s - self._since_s)
        self._poll_at_s = now_s + min(max(POLL_S[0], pause_s), POLL_S[1])
        ended = [request for request, number in self.fetching.items() if number not in pending]
        return {request: self.fetching.pop(request) for request in ended}
