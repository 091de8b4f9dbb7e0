"""Decides which weights the GPU keeps. Pure.

A pass goes through all layers in order, so evicting the least recently used would never hit once
the model is larger than the memory. Weights that are in use therefore stay, and only those that
were left unused for long make room for others.
"""

from collections import OrderedDict
from collections.abc import Hashable
from itertools import count
from typing import Final, NamedTuple

STALE_LOOKUPS: Final = 100_000
"""An entry is stale after so many lookups of others: hundreds of tokens, or a dozen chunks."""


class ResidentWeights(NamedTuple):
    id: int
    size_bytes: int
    used: int


class GpuResidency:
    """Tracks the resident weights. It is not thread-safe, except for setting `limit_bytes`."""

    def __init__(self) -> None:
        self.limit_bytes = self.bytes = self._lookups = 0
        self._entries: OrderedDict[Hashable, ResidentWeights] = OrderedDict()
        self._ids = count(1)
        self._dropped: list[int] = []

    def find(self, key: Hashable) -> int:
        """Return the id of resident weights, or 0."""
        self._lookups += 1
        if (entry := self._entries.pop(key, None)) is None:
            return 0
        self._entries[key] = entry._replace(used=self._lookups)
        return entry.id

    def admit(self, key: Hashable, size_bytes: int) -> int:
        """Return the id under which the caller must now upload these weights; 0 if there is no
        room."""
        stale = self._lookups - STALE_LOOKUPS
        while self.bytes + size_bytes > self.limit_bytes:
            if not self._entries or next(iter(self._entries.values())).used > stale:
                return 0
            self._evict()
        self._entries[key] = entry = ResidentWeights(next(self._ids), size_bytes, self._lookups)
        self.bytes += size_bytes
        return entry.id

    def clear(self) -> None:
        while self._entries:
            self._evict()

    def take_dropped(self) -> tuple[int, ...]:
        """Return the ids that were evicted since the last call, for the GPU to drop."""
        dropped, self._dropped = tuple(self._dropped), []
        return dropped

    def _evict(self) -> None:
        _key, entry = self._entries.popitem(last=False)
        self.bytes -= entry.size_bytes
        self._dropped.append(entry.id)
