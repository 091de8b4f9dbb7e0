"""Measures the links to the devices that share an open model, for placement and the engine.

Links are probed one after the other, because bursts to several devices would share this one's
adapter. A known link is not probed while either end loads weights, which may come through it.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from coeld.agent.paths import probes
from coeld.agent.paths.links import SETTLED_S, UNSETTLED_S, LinkMeter
from coeld.agent.support.tasks import EARLY_S, wait_at_most
from coeld.host.async_tcp import connect
from coeld.host.tcp import Address, tcp_info
from coeld.ids import NodeId
from coeld.wire.records import LINKS_MAX, DeviceRecord, MeasuredLink

CONNECT_S: Final = 0.5
"""A probe waits this long to connect. A link that is down counts as that slow, so no group is
placed over it although both ends live."""


@dataclass(slots=True)
class _WatchedLink:
    peer: DeviceRecord
    loading: bool = False
    meter: LinkMeter = field(default_factory=LinkMeter)

    @property
    def due_s(self) -> float:
        return math.inf if self.loading and self.meter.known else self.meter.due_s


class LinkMonitor:
    """Run `run` in a task."""

    def __init__(
        self, locate: Callable[[DeviceRecord], Address | None], burst_header: bytes
    ) -> None:
        """`locate` returns the address at which a device discards what follows `burst_header`, or
        None while the path to it is undecided."""
        self._locate, self._burst_header = locate, burst_header
        self._clock = asyncio.get_running_loop().time
        self._present: tuple[DeviceRecord, ...] = ()
        self._links: dict[NodeId, _WatchedLink] = {}
        self._wake = asyncio.Event()
        self.measured: tuple[MeasuredLink, ...] = ()

    def observe(self, present: tuple[DeviceRecord, ...]) -> None:
        """Take the records of this device and the others that are present."""
        if present is self._present:
            return
        self._present, (me, *others) = present, present
        shared = {model.hash for model in me.models} - {None}
        peers = [each for each in others if any(model.hash in shared for model in each.models)]
        before, self._links = self._links, {}
        for peer in sorted(peers, key=lambda each: each.origin)[:LINKS_MAX]:
            link = self._links[peer.origin] = before.get(peer.origin) or _WatchedLink(peer)
            link.peer, link.loading = peer, me.is_loading or peer.is_loading
        self._wake.set()

    def doubt(self, node: NodeId) -> None:
        """Probe the link to a device soon, because a connection to it has failed."""
        if link := self._links.get(node):
            link.meter.due_s = min(link.meter.due_s, self._clock() + UNSETTLED_S)
            self._wake.set()

    def path_changed(self, node: NodeId) -> None:
        """Measure the link to a device anew."""
        if link := self._links.get(node):
            link.meter = LinkMeter()
            self._wake.set()

    async def run(
        self,
        idle_s: Callable[[], Awaitable[float]],
        report: Callable[[tuple[MeasuredLink, ...]], None],
    ) -> None:
        """Probe until cancelled, and `report` every change. `idle_s` returns the time since this
        device's last forward pass."""
        while True:
            self._wake.clear()
            if due := [link for link in self._links.values() if link.due_s <= self._clock()]:
                any_known = any(link.meter.known for link in due)
                worked_at_s = self._clock() - (await idle_s() if any_known else math.inf)
                for link in due:
                    await self._probe(link.peer, link.meter, worked_at_s)
            meters = ((node, link.meter) for node, link in self._links.items())
            measured = tuple(meter.estimate(node) for node, meter in meters if meter.known)
            if measured != self.measured:
                self.measured = measured
                report(measured)
            next_s = min((link.due_s for link in self._links.values()), default=math.inf)
            await wait_at_most(self._wake, EARLY_S + min(SETTLED_S, max(0, next_s - self._clock())))

    async def _probe(self, peer: DeviceRecord, meter: LinkMeter, worked_at_s: float) -> None:
        meter.due_s, meter.link_count = self._clock() + UNSETTLED_S, len(self._links)
        if (address := self._locate(peer)) is None:
            return
        try:
            async with asyncio.timeout(CONNECT_S):
                sock = await connect(address)
        except ConnectionError:  # the link works, but the daemon is gone
            return
        except OSError:
            meter.connected(CONNECT_S, self._clock())
            return
        with sock, contextlib.suppress(OSError):
            if (info := tcp_info(sock)).retransmissions or not info.rtt_s:
                return
            meter.connected(info.rtt_s, self._clock())
            if meter.wants_burst(worked_at_s, self._clock()):
                rate = await asyncio.to_thread(probes.bandwidth, sock, self._burst_header)
                meter.delivered(rate, self._clock())
