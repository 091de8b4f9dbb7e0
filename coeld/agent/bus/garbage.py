"""Frees what closed MQTT connections leave behind.

Clients, sessions and their TLS state form reference cycles in the oldest generation. CPython
collects that only once its objects have grown by a quarter, and does not count the C memory they
hold, so an agent on an unreliable network would grow by megabytes between collections.
"""

import gc
import sys
from typing import Final

from coeld.host.heap import give_memory_back

GROWTH_BLOCKS: Final = 2000
"""A few closed connections leave so many Python allocations."""
PAUSE_S: Final = 30.0
"""Collections are at least so far apart, because each blocks the event loop."""


class Collector:
    """Runs a full collection when the heap has grown, and returns the freed memory.

    The first one is unconditional: after a change of swarm, the heap still holds all parts of the
    agent that served the previous one.
    """

    def __init__(self, now_s: float) -> None:
        self._blocks, self._collected_s = 0, now_s

    def poll(self, now_s: float) -> None:
        grown = sys.getallocatedblocks() - self._blocks >= GROWTH_BLOCKS
        if grown and now_s - self._collected_s >= PAUSE_S:
            gc.collect()
            give_memory_back()
            self._blocks, self._collected_s = sys.getallocatedblocks(), now_s
