"""Passes the gossip that this device sends and receives on to the readers of `GET /gossip`.

All readers share one backlog of bounded size, and nothing is done while there is none. A reader
that falls behind it gets the latest records in place of what it has missed.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from coeld.agent.support.node_watch import NodeWatch
from coeld.sizing.lot_sets import from_bytes
from coeld.swarm.node_status import STATES
from coeld.wire.layout import Layout, decode_layout
from coeld.wire.messages import Beat, Delta, Message, SyncRequest
from coeld.wire.records import DeviceRecord, ModelRecord
from coeld.wire.status_gossip import (
    GossipedBid,
    GossipedLink,
    GossipedModel,
    GossipedRecord,
    GossipLine,
    HeartbeatLine,
    KnownLine,
    RecordsLine,
    SyncLine,
)
from coeld.wire.status_node import WorkloadStatus

BACKLOG_BYTES_MAX: Final = 1 << 20
"""This holds about a quarter of an hour of the heartbeats of four devices."""


class GossipFeed:
    def __init__(self, node: NodeWatch) -> None:
        self._node = node
        self._readers: set[asyncio.Event] = set()
        self._backlog: deque[bytes] = deque()
        self.backlog_bytes = 0
        self._count = 0
        """So many lines have been added to the backlog in all."""
        self._closed = False

    def note(self, message: Message) -> None:
        """Add a message that the node is about to merge, or has sent."""
        if not self._readers:
            return
        self._backlog.append(line := _encoded(self._line(message)))
        self._count += 1
        self.backlog_bytes += len(line)
        while self.backlog_bytes > BACKLOG_BYTES_MAX:
            self.backlog_bytes -= len(self._backlog.popleft())
        for reader in self._readers:
            reader.set()

    def close(self) -> None:
        """End all streams."""
        self._closed = True
        for reader in self._readers:
            reader.set()

    async def follow(self) -> AsyncGenerator[bytes, None]:
        """Yield lines of JSON until the feed is closed."""
        self._readers.add(news := asyncio.Event())
        try:
            taken = self._count
            yield self._known(missed=0)
            while not self._closed:
                behind = self._count - taken
                if not behind:
                    news.clear()
                    await news.wait()
                elif behind > len(self._backlog):
                    taken = self._count
                    yield self._known(missed=behind)
                else:
                    taken += 1
                    yield self._backlog[-behind]
        finally:
            self._readers.remove(news)
            if not self._readers:
                self._backlog.clear()
                self.backlog_bytes = 0

    def _known(self, missed: int) -> bytes:
        records = map(self._record, self._node.view.devices.present)
        return _encoded(KnownLine(time.time(), [*records], missed))

    def _line(self, message: Message) -> GossipLine:
        now, sender = time.time(), message.sender
        match message:
            case Beat():
                news = {entry.node: STATES[entry.status] for entry in message.news}
                return HeartbeatLine(now, sender, message.heartbeat, news)
            case Delta():
                return RecordsLine(now, sender, [*map(self._record, message.records)])
            case SyncRequest():
                return SyncLine(now, sender, [*message.wanted])

    def _record(self, record: DeviceRecord) -> GossipedRecord:
        return GossipedRecord(
            node=record.origin,
            name=record.name,
            incarnation=record.incarnation,
            seq=record.seq,
            kernel_mb_per_s=record.pace.of(record.kernel_mb_per_s),
            row_mb_per_s=record.pace.of(record.row_mb_per_s),
            speed_percent=record.pace.percent,
            busy=record.pace.busy,
            cpu_load_percent=record.cpu_load_percent,
            celsius=record.celsius,
            readings=record.readings,
            sparing=record.sparing,
            memory_budget_bytes=record.memory_budget_bytes,
            disk_free_bytes=record.disk_free_bytes,
            disk_mb_per_s=record.disk_mb_per_s,
            gpu_name=record.gpu_name,
            gpu_memory_bytes=record.gpu_memory_bytes,
            gpu_mb_per_s=record.pace.of(record.gpu.mb_per_s) if record.gpu else 0,
            probed=record.probed,
            links=[GossipedLink(link.node, link.rtt_us, link.mb_per_s) for link in record.links],
            installed=[model.name for model in record.installed],
            models=[self._model(record, model) for model in record.models if model.versions.name],
            wants={want.name: want.priority.name.lower() for want in record.wants},
            in_use=[*record.in_use],
        )

    def _model(self, record: DeviceRecord, model: ModelRecord) -> GossipedModel:
        own = (bid for bid in self._bids(model) if bid.bidder == record.origin)
        bid = max(own, key=lambda each: each.bid_order, default=None)
        loaded = from_bytes(model.serving).bit_count()
        return GossipedModel(
            name=model.versions.name,
            opening=model.hash is None,
            loaded_percent=min(100, 100 * loaded // model.claimed) if model.claimed else None,
            failing=model.failing,
            bid=GossipedBid(bid.generation, bid.price_ns) if bid else None,
            requests_per_hour=model.request_rates.requests,
            workload=model.workload and WorkloadStatus(*model.workload),
        )

    def _bids(self, model: ModelRecord) -> Iterator[Layout]:
        """Yield the valid bids in a record, if this device has the same model open."""
        demands = (each.demand for each in self._node.view.placements)
        if demand := next((each for each in demands if each.model == model.hash), None):
            for bid in model.bids:
                with suppress(ValueError):
                    yield decode_layout(bid, demand.layers, demand.experts)


def _encoded(line: GossipLine) -> bytes:
    return msgspec.json.encode(line) + b"\n"
