"""This device's part of the caches that groups have made: they outlive group and leader.

All devices of a group know a cache by the same number. Whoever goes on with it, in whichever group,
gives it a new one, so a device that has missed something has no cache of that number. Each also
knows the tokens: the same history, sent to any of them, is not read again.
"""

import threading
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from coeld.datapath.guests import Ledger
from coeld.datapath.session import RESTING_MAX, RESTING_S, best_beginning
from coeld.engine.kvcache import KVCache

ORPHANED_S: Final = 120.0
"""For a cache whose group has ended in mid-answer: until lost shares are read from a slow card, or
somebody asks another device."""
HANDED_IN_S: Final = 1.0
"""For the group before to notice its end, in the middle of a prompt on a slow device."""


class Rest(NamedTuple):
    cache: KVCache
    until_s: float
    ended: bool
    """Its answer was complete."""


class Conversations:
    """Any thread; a cache that is in use belongs to one."""

    def __init__(self, guests: Ledger) -> None:
        """They have the memory that `guests` leave."""
        self._guests = guests
        self._used: set[KVCache] = set()
        """In groups that others lead."""
        self._resting: dict[int, Rest] = {}
        """The oldest first."""
        self._changed = threading.Condition()

    @property
    def bytes(self) -> int:
        with self._changed:
            caches = *self._used, *(rest.cache for rest in self._resting.values())
        return sum(cache.bytes for cache in caches)

    @property
    def used_bytes(self) -> int:
        """Of answers that are under way."""
        with self._changed:
            return sum(cache.bytes for cache in self._used)

    def admit(self, cache: KVCache) -> bool:
        """Count it as in use; whether it may grow, for which those that rest give way."""
        with self._changed:
            self._used.add(cache)
            while self.bytes + self._guests.bytes >= self._guests.bytes_max:
                if not self._resting:
                    return len(self._used) == 1  # which the context limits
                del self._resting[next(iter(self._resting))]
            return True

    def drop(self, cache: KVCache) -> None:
        with self._changed:
            self._used.discard(cache)
            self._changed.notify_all()

    def keep(self, cache: KVCache, ended: bool) -> None:
        """For whoever goes on with it."""
        until_s = time.monotonic() + (RESTING_S if ended else ORPHANED_S)
        with self._changed:
            self._used.discard(cache)
            self._resting[cache.number] = Rest(cache, until_s, ended)
            for number in [n for n, rest in self._resting.items() if rest.ended][:-RESTING_MAX]:
                del self._resting[number]
            self._changed.notify_all()

    def take(self, number: int) -> KVCache | None:
        with self._changed:
            self._changed.wait_for(lambda: all(c.number != number for c in self._used), HANDED_IN_S)
            rest = self._resting.pop(number, None)
        return rest.cache if rest else None

    def take_for(self, prompt: Sequence[int], layers: range, room: int) -> KVCache | None:
        """One that has cached how the prompt begins, and `room` for so many tokens."""
        with self._changed:
            caches = [rest.cache for rest in self._resting.values()]
            caches = [
                cache for cache in caches if cache.layers == layers and cache.capacity >= room
            ]
            best = best_beginning([cache.tokens for cache in caches], prompt)
            return None if best is None else self._resting.pop(caches[best].number).cache

    def expire(self) -> None:
        with self._changed:
            now_s = time.monotonic()
            self._resting = {n: rest for n, rest in self._resting.items() if rest.until_s > now_s}

    def outdate(self) -> None:
        """Weights have other bits now: no new answer goes on from what there is."""
        with self._changed:
            self._resting = {n: rest for n, rest in self._resting.items() if not rest.ended}
            for cache in (*self._used, *(rest.cache for rest in self._resting.values())):
                cache.tokens = []
