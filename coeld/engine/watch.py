"""What the engine learns of its links while it works, told the agent.

One thread. Every LOOK_S it probes the links of which too little is known (coeld.datapath.pace), and
says what is known if that has changed since it was last said. A new peer is measured at once, so
that the first placement already fits the link. While lots of a fully served model are loaded, here
or at the other end, nothing is learned. It also has the kernels measured again, now and then.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from coeld.datapath.board import RouteBoard
from coeld.datapath.pace import SURE
from coeld.errors import PeerError
from coeld.ids import NodeId
from coeld.peers.client import PeerPool
from coeld.records import MeasuredLink

LOOK_S: Final = 2.0
"""Links are probed as often until enough is known of them."""


class Watched(NamedTuple):
    """Of the open model: whom it calls, and where they are."""

    me: NodeId
    board: RouteBoard
    pool: PeerPool


class Watch:
    """`run` it in a thread; it ends soon after `stop`."""

    def __init__(
        self,
        watched: Callable[[], Watched | None],
        say: Callable[..., None],
        again: Callable[[], None] = lambda: None,
    ) -> None:
        """`watched` is asked at every look; `say` is the engine's link to its agent; `again`
        measures the kernels if it is time."""
        self._again = again
        self._watched = watched
        self._say = say
        self._ended = threading.Event()
        self._woken = threading.Event()
        self._peers: frozenset[NodeId] = frozenset()
        self._said: tuple[MeasuredLink, ...] = ()

    def run(self) -> None:
        while not self._ended.is_set():
            if self._woken.wait(LOOK_S):
                self._woken.clear()
                self._look_times(SURE)
            else:
                self._look_times(1)
                self._again()

    def stop(self) -> None:
        self._ended.set()
        self._woken.set()

    def notice(self, peers: Collection[NodeId]) -> None:
        """These devices are in the route table now: measure the links to new ones."""
        before, self._peers = self._peers, frozenset(peers)
        if self._peers - before:
            self._woken.set()

    def _look_times(self, times: int) -> None:
        for _ in range(times):
            if (watched := self._watched()) is not None:
                self.look(watched)

    def look(self, watched: Watched) -> None:
        """Probe what is due, and say what has changed."""
        me, board, pool = watched
        table = board.table
        addresses = table.addresses if table is not None else {}
        peers = addresses.keys() - {me}
        for node in pool.meter.due(peers, time.monotonic()):
            if self._ended.is_set():
                return
            with contextlib.suppress(PeerError):  # who cannot be reached is others' business
                pool.probe(node, addresses[node])
        found = pool.meter.look(peers)
        if found != self._said:
            self._said = found
            self._say("measured", links=[list(link) for link in found])
