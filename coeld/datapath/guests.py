"""What runs here for a guest: another device whose requests have some of their layers here.

A guest's keys and values belong to its connection: only that connection's thread touches them,
nothing is locked, and they go when it closes. The caller says how many tokens it believes to be
cached; if there are fewer the call is refused as CacheLost, and the caller rebuilds them. So
neither side computes on a cache that is not the request's. If there are more, the caller goes back:
what follows is another pass in place of one that failed elsewhere.
"""

import threading
import time
from dataclasses import dataclass, field
from typing import Final

from coeld.datapath.frames import SpanCall
from coeld.datapath.ports import Cache, Lane, Pass, Rows
from coeld.datapath.spent import Quality, Split
from coeld.errors import CacheLost, NotCovered, PeerRefused

CACHES_PER_CALLER_MAX: Final = 64
"""Spans of requests that one connection may have caches for."""
GUEST_PATIENCE_S: Final = 0.5
"""That a guest's call waits for experts: its caller gives up after its deadline, takes this device
for lost, and can look for another route itself."""


class Ledger:
    """Bytes of all guests' caches together, and their limit. Any thread."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        self._lock = threading.Lock()

    def change(self, before: int, after: int) -> bool:
        """Replace `before` bytes by `after`; False, and nothing is changed, if that is too much."""
        with self._lock:
            total = self.bytes - before + after
            if total > self.bytes_max and after > before:
                return False
            self.bytes = total
            return True


@dataclass(slots=True)
class Patient:
    """A guest's call: it waits for experts for GUEST_PATIENCE_S in all."""

    stalls_s: list[float] = field(default_factory=list)
    split: Split = field(default_factory=Split)
    quality: Quality = field(default_factory=Quality)
    """Exact: what its own request may lose, it does not say."""
    _until_s: float | None = None

    def check(self) -> None:
        """Raises PeerRefused. That the caller has gone its connection will tell when the answer is
        written."""
        now_s = time.monotonic()
        if self._until_s is None:
            self._until_s = now_s + GUEST_PATIENCE_S
        elif now_s >= self._until_s:
            raise PeerRefused("experts of these layers cannot be reached from here")


class Guest:
    """What this device runs for one caller. One thread, that of the caller's connection."""

    def __init__(
        self,
        lane: Lane,
        layers: int,
        context_tokens: int,
        ledger: Ledger,
    ) -> None:
        self._lane, self._ledger = lane, ledger
        self._layers, self._context_tokens = layers, context_tokens
        self._caches: dict[tuple[int, int, int], Cache] = {}
        """By the caller's number of the request, first layer, and the one after the last."""

    def span(self, asked: SpanCall, x: Rows) -> Rows:
        """The residual stream (asked.keep, H) after the asked layers. Raises PeerRefused."""
        if not asked.first < asked.stop <= self._layers:
            raise PeerRefused(f"layers {asked.first} to {asked.stop} of a model of {self._layers}")
        if asked.position + len(x) > self._context_tokens:
            raise PeerRefused(f"the context here is {self._context_tokens} tokens")
        key = asked.number, asked.first, asked.stop
        if asked.position == 0:
            self._drop(key)
            self._begin(key)
        cache = self._caches.get(key)
        if cache is None or cache.length < asked.position:
            held = "none" if cache is None else cache.length
            raise CacheLost(f"of request {asked.number} {asked.position} tokens, {held} are cached")
        cache.length = asked.position
        tokens = cache.length + len(x)
        if not self._ledger.change(cache.bytes_for(0), cache.bytes_for(tokens)):
            raise PeerRefused("no memory is left for the caches of guests")
        cache.reserve(tokens)
        try:
            out = self._lane.run(Pass(cache, x, range(asked.first, asked.stop)), Patient())
        except NotCovered as exc:
            raise PeerRefused(str(exc)) from exc
        cache.length = tokens
        return out[-asked.keep :]

    def free(self, number: int) -> None:
        """The caller's request is over, or takes another route."""
        for key in [key for key in self._caches if key[0] == number]:
            self._drop(key)
        if not self._caches:
            self._lane.close()

    def close(self) -> None:
        for key in list(self._caches):
            self._drop(key)
        self._lane.close()

    def _begin(self, key: tuple[int, int, int]) -> None:
        _number, first, stop = key
        if len(self._caches) >= CACHES_PER_CALLER_MAX:
            raise PeerRefused(f"{CACHES_PER_CALLER_MAX} caches are in use already")
        self._caches[key] = self._lane.new_cache(range(first, stop))

    def _drop(self, key: tuple[int, int, int]) -> None:
        cache = self._caches.pop(key, None)
        if cache is not None:
            self._ledger.change(cache.bytes_for(0), 0)
            cache.free()
