"""Adds up how long real passes wait for each link, and reports the means to the node, which
corrects its links with them (coeld.swarm.delivered_links)."""

import math
import threading
import time
from collections.abc import Callable
from operator import add
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.wire.ipc.node import LinkTimed

DECODE_ROWS: Final = 16
"""A pass with fewer rows waits mostly for round trips."""
PROMPT_ROWS: Final = 64
PROMPT_BYTES: Final = 128 * 1024
"""A pass waits mostly for its bytes if it has this many rows, or if its messages are this large, as
with the small chunks of a pipeline. Other passes in between are not counted."""
REPORT_S: Final = 2.0


class Waits(NamedTuple):
    """Holds the totals of some calls or all-reduces."""

    messages: int = 0
    wait_us: int = 0
    carried_bytes: int = 0


class LinkTimer:
    """It is thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.on_timed: Callable[[LinkTimed], None] = lambda _timed: None
        self._clock, self._lock = clock, threading.Lock()
        self._totals: dict[tuple[NodeId, bool, bool], tuple[float, Waits]] = {}
        """This has the time of the last report of each kind, and the totals since then."""

    def add(self, node: NodeId, rows: int, waits: Waits, is_all_reduce: bool) -> None:
        """Add the messages of one pass."""
        is_small = waits.carried_bytes < waits.messages * PROMPT_BYTES
        if is_small and DECODE_ROWS <= rows < PROMPT_ROWS:
            return
        kind, now_s = (node, is_all_reduce, rows >= DECODE_ROWS), self._clock()
        with self._lock:
            reported_s, before = self._totals.get(kind, (-math.inf, Waits()))
            total, is_due = Waits(*map(add, before, waits)), now_s >= reported_s + REPORT_S
            self._totals[kind] = (now_s, Waits()) if is_due else (reported_s, total)
        if is_due:
            wait_us = max(0, total.wait_us) // total.messages
            self.on_timed(LinkTimed(*kind, wait_us, total.carried_bytes // total.messages))
