"""Runs a device's weight transfers: one server for its store, and a ModelSync for each slot."""

import asyncio
from collections.abc import Callable

from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.agent.weights.exchange import BlobServer
from coeld.agent.weights.rate import rate_for
from coeld.agent.weights.sync import ModelSync
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.sizing.facts import ModelDemand
from coeld.wire.demand import Installed
from coeld.wire.records import DeviceRecord, Release
from coeld.wire.status import WeightsStatus


class Transfers:
    """Works while `run` runs. The downloads of all slots share one rate limit."""

    def __init__(
        self,
        engine: EngineClient,
        node: NodeWatch,
        config: Config,
        peer: Callable[[DeviceRecord], HttpPeer],
    ) -> None:
        """`peer` returns the HTTP server of a device."""
        self._slots, self._node, self._device, self._peer = engine.slots, node, config.device, peer
        self.incoming = rate_for(config.network.blob_mb_per_s, engine.idle_s)
        self.server = BlobServer(
            engine.store, rate_for(config.network.blob_mb_per_s, engine.idle_s)
        )
        self.claims: dict[str, int] = {}
        """Maps each fallback that fits the disk to the bytes that it has yet to fetch."""
        self.syncs = [self._new_sync(client) for client in self._slots]
        self._replaced = [asyncio.Event() for _ in self._slots]

    def assign(self, client: ModelClient) -> None:
        """Stop fetching for the slot's last model, because it now has another one, or none."""
        deleted_bytes = self.syncs[client.index].budget.deleted_bytes
        self.syncs[client.index] = self._new_sync(client)
        self.syncs[client.index].budget.deleted_bytes = deleted_bytes
        self._replaced[client.index].set()

    def forget(self) -> None:
        """Drop all load orders, because the engine has gone."""
        for sync in self.syncs:
            sync.forget()

    def holders(self, model: Installed) -> list[HttpPeer]:
        """Return the other devices that have this version, in the same order everywhere."""
        found = self._peers(model.name, sorted(self._node.view.holders(model.name)))
        return [peer for release, peer in found if release == model.release]

    async def room_bytes(self) -> int:
        """Return the disk space that is available for optional copies. Raises OSError."""
        return await self.syncs[0].budget.room_bytes()

    async def claim(self, name: str, size_bytes: int) -> int:
        """Set disk space aside for the files that a fallback lacks, and delete spare copies of the
        open models for that. If it cannot fit, delete nothing, and return the bytes that are
        missing. Raises ModelError, OSError."""
        self.claims[name] = size_bytes
        missing = size_bytes and sum(self.claims.values()) - await self.room_bytes()
        if missing <= 0:
            return 0
        budgets = [sync.budget for sync in self.syncs]
        spare_bytes = sum([blob.bytes for each in budgets for blob in await each.spare_copies()])
        if spare_bytes < missing:
            del self.claims[name]
            return missing - spare_bytes
        for budget in budgets:
            await budget.delete(await budget.spare_copies())
        return 0

    @property
    def disk_settings(self) -> str:
        """Name the settings that limit the store."""
        return f"{'device.disk_mb and ' if self._device.disk_mb else ''}device.disk_free_mb"

    async def count_missing(self, slot: int) -> None:
        """Prepare `status`. It returns soon, also if the disk stalls."""
        await self.syncs[slot].missing_count.refresh()

    def status(self, slot: int) -> WeightsStatus:
        status = self.syncs[slot].status()
        status.deleted_bytes = sum(sync.budget.deleted_bytes for sync in self.syncs)
        status.sent_bytes = self.server.rate.taken_bytes
        return status

    async def run(self) -> None:
        """Keep every slot's weights up to date, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for client in self._slots:
                group.create_task(self._run_slot(client), name="model-sync")

    async def _run_slot(self, client: ModelClient) -> None:
        replaced = self._replaced[client.index]
        while True:
            replaced.clear()
            if client.name:
                sync = self.syncs[client.index]
                work = sync.run(lambda: client.model, client.open_if_there)
                await run_until(replaced.wait(), work)
                await asyncio.to_thread(sync.discard_if_removed)
            await replaced.wait()

    def _peers(
        self, name: str, found: list[tuple[Release, NodeId]]
    ) -> list[tuple[Release, HttpPeer]]:
        """Leave out the versions of a model that the swarm has not accepted."""
        records = {record.origin: record for record in self._node.view.devices.present}
        served = self._node.view.models.served.get(name)
        return [
            (release, self._peer(records[node]))
            for release, node in found
            if served and release <= served.release
        ]

    def _listed(self, name: str) -> list[Release]:
        return [each.release for each in self._node.view.devices.me.installed if each.name == name]

    def _head_sources(self, model: ModelDemand) -> list[HttpPeer]:
        others = [record for record in self._node.view.devices.others if record.blob_port]
        return [
            self._peer(record)
            for record in others
            if any(m.has_draft_head and m.release.model == model.model for m in record.installed)
        ]

    def _new_sync(self, client: ModelClient) -> ModelSync:
        return ModelSync(
            client.store,
            client.name,
            self.incoming,
            self._device.disk_mb * 1_000_000,
            lambda name: self._peers(name, self._node.view.holders(name)),
            lambda name: self._peers(name, self._node.view.releases(name)),
            self._listed,
            lambda: self._node.view.slots[client.index].wanted_on_disk(),
            client.load,
            client.emit,
            self._head_sources,
            self.claims,
        )
