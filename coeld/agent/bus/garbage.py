"""Frees what closed MQTT connections leave behind.

Clients, sessions and their TLS state form reference cycles in the oldest generation. CPython
collects that only once its objects have grown by a quarter, and does not count the C memory they
hold, so an agent on an unreliable network would grow by megabytes between collections.
"""

import gc
import sys
from typing import Final

from coeld.host.heap import give_memory_back

CHANGE_BLOCKS: Final = 2000
"""A few closed connections leave so many Python allocations."""
PAUSE_S: Final = 30.0
"""Collections are at least so far apart, because each blocks the event loop."""


class Collector:
    """Runs a full collection when the heap has grown or shrunk, and returns freed memory regularly.

    Shrinking counts too. Otherwise a collection during a large job, such as a check of the weight
    files, would set a baseline that megabytes of later garbage do not reach.

    The first collection is unconditional: after a change of swarm, the heap still holds all parts
    of the agent that served the previous one.
    """

    def __init__(self, now_s: float) -> None:
        self._blocks, self._trimmed_s = 0, now_s

    def poll(self, now_s: float) -> None:
        if now_s - self._trimmed_s < PAUSE_S:
            return
        if abs(sys.getallocatedblocks() - self._blocks) >= CHANGE_BLOCKS:
            gc.collect()
            self._blocks = sys.getallocatedblocks()
        give_memory_back()  # an expired connection frees large buffers, but few objects
        self._trimmed_s = now_s
