"""Estimates the round trip and bandwidth of the links to peers. It is pure; time is passed in.

The round trip of a link is what the kernels at both ends need to connect: neither a busy processor
nor Python is in it. What these add to a call is work, and each device measures its own (`cut_us`).
Links are probed now and then with a connection (`due`). Whatever is in the way makes a round trip
longer, never shorter, so what counts is the lower quartile of the last RECENT: on a device whose
processors are all busy every other one may take ten times as long. The 99th percentile is that of
the last KEPT.

Bandwidth is the kernel's delivery rate while a probe sends ballast: the highest of the last RATES,
for whatever else may have been in the way only lowers it (Cardwell et al., BBR, CACM 2017). The
first probes do, and those after a link has carried prompts: a swarm at rest sends none.
"""

import threading
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from coeld.ids import NodeId
from coeld.wire.records import LINKS_MAX, MeasuredLink

KEPT: Final = 100
"""This many round trips are kept."""
RECENT: Final = 9
SURE: Final = 3
"""A link is reported only after this many probes."""
RATES: Final = 32
PROBED_AGAIN_S: Final = 60.0
UNSURE: Final = 1.5
"""A round trip that differs by this factor from what is known is probed again soon."""


@dataclass(slots=True)
class _Peer:
    rtts_us: deque[int] = field(default_factory=lambda: deque(maxlen=KEPT))
    rates: deque[float] = field(default_factory=lambda: deque(maxlen=RATES))
    probed_s: float = float("-inf")
    rates_due: int = SURE

    @property
    def rtt_us(self) -> int:
        recent = sorted(list(self.rtts_us)[-RECENT:])
        return recent[len(recent) // 4]

    @property
    def rtt_p99_us(self) -> int:
        """Return the percentile by nearest rank, so that it is never below the recent quartile."""
        return sorted(self.rtts_us)[-(-99 * len(self.rtts_us) // 100) - 1]

    @property
    def mb_per_s(self) -> int:
        return max(1, round(max(self.rates) / 1e6)) if self.rates else 0


class LinkMeter:
    """Keeps the measurements of all links of one engine. It is thread-safe."""

    def __init__(self) -> None:
        self._peers: dict[NodeId, _Peer] = {}
        self._lock = threading.Lock()
        self.paused = False
        """Weights are being loaded, perhaps through these links: only new peers are measured."""

    def connected(self, node: NodeId, rtt_s: float, now_s: float) -> None:
        """Record how long a probe took to connect."""
        if self.paused and self.knows(node):
            return
        with self._lock:
            peer = self._peer(node)
            if peer is not None:
                peer.rtts_us.append(max(1, round(rtt_s * 1e6)))
                peer.probed_s = now_s

    def delivered(self, node: NodeId, bytes_per_s: float) -> None:
        """Record the rate of a large transfer."""
        with self._lock:
            peer = self._peer(node)
            if peer is not None:
                peer.rates_due -= 1
                peer.rates += [bytes_per_s] if bytes_per_s > 0 else []

    def doubt(self, node: NodeId) -> None:
        """Have the link to this peer probed at once."""
        if (peer := self._peers.get(node)) is not None:
            peer.probed_s = float("-inf")

    def forget(self, node: NodeId) -> None:
        """Start again: the peer is reached by another path."""
        with self._lock:
            self._peers.pop(node, None)

    def carried(self, node: NodeId) -> None:
        """Note that the link carries large transfers, so that its rate is measured again."""
        if (peer := self._peers.get(node)) is not None:
            peer.rates_due = max(1, peer.rates_due)

    def knows(self, node: NodeId) -> bool:
        return node in self._peers and len(self._peers[node].rtts_us) >= SURE

    def rate(self, node: NodeId) -> float:
        """Return a link's bandwidth in bytes per second, or 0 if it is not known."""
        with self._lock:
            return max(self._peers[node].rates, default=0) if node in self._peers else 0

    def wants_rate(self, node: NodeId) -> bool:
        peer = self._peers.get(node)
        return peer is not None and peer.rates_due > 0

    def measurements(self, nodes: Collection[NodeId]) -> tuple[MeasuredLink, ...]:
        """Return what is known of the links to `nodes`, by id; the rest is forgotten."""
        with self._lock:
            self._peers = {node: p for node, p in self._peers.items() if node in nodes}
            return tuple(
                MeasuredLink(node, peer.rtt_us, peer.rtt_p99_us, peer.mb_per_s)
                for node, peer in sorted(self._peers.items())
                if len(peer.rtts_us) >= SURE
            )

    def due(self, nodes: Collection[NodeId], now_s: float) -> list[NodeId]:
        """Return the peers whose links should be probed: those that are little known, seem to
        change, or were not probed for PROBED_AGAIN_S."""
        with self._lock:
            wanted = (n for n in sorted(nodes)[:LINKS_MAX] if not (self.paused and self.knows(n)))
            return [node for node in wanted if self._due(node, now_s)]

    def _due(self, node: NodeId, now_s: float) -> bool:
        peer = self._peers.get(node)
        if peer is None or now_s - peer.probed_s >= PROBED_AGAIN_S:
            return True
        sure = peer.rtt_us / UNSURE <= peer.rtts_us[-1] <= peer.rtt_us * UNSURE
        return not sure or len(peer.rtts_us) < RECENT

    def _peer(self, node: NodeId) -> _Peer | None:
        """Return a peer's measurements. A new peer is added if there is room."""
        if node not in self._peers and len(self._peers) < LINKS_MAX:
            self._peers[node] = _Peer()
        return self._peers.get(node)
