"""Both ends of a transfer of weights: a blob server, and a device that fetches from it."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

from coeld.agent.api.server.sockets import serve
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.weights.exchange import BlobServer
from coeld.agent.weights.rate import Rate
from coeld.agent.weights.sync import ModelSync
from coeld.ids import Lot
from coeld.sizing.facts import ModelDemand
from coeld.store.checksums import file_sha256
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store, free_bytes
from coeld.swarm.events import Event, StoreChecked
from coeld.swarm.storage.disk import Wanted
from coeld.wire.records import Release
from lab.waiting import until_async

LOTS = (Lot(0, 0), Lot(2, 1))


@asynccontextmanager
async def holding(store: Store) -> AsyncIterator[tuple[HttpPeer, BlobServer]]:
    """A real server on loopback."""
    server = BlobServer(store, Rate(0))
    with socket.create_server(("127.0.0.1", 0)) as sock:
        task = asyncio.create_task(serve(server.app, [sock]), name="holder")
        try:
            yield HttpPeer(*sock.getsockname()), server
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


def right(store: Store, refs: Iterable[BlobRef]) -> bool:
    return all(file_sha256(store.blob_path(ref)) == ref.sha256 for ref in refs)


def complete(store: Store, model: Manifest) -> bool:
    return right(store, model.blobs()) and not list(store.partial.glob("*.part"))


class Device:
    """A ModelSync over a store of its own, with what it tells engine and node."""

    def __init__(
        self, root: Path, wanted: str = "tiny", copies: bool = False, disk_bytes: int = 0
    ) -> None:
        """Unless it `copies`, the disk has its reserve free, but not twice."""
        self.store = Store(root, 0 if copies else free_bytes(root) * 3 // 4)
        self.holders: list[tuple[Release, HttpPeer]] = []
        self.releases: list[tuple[Release, HttpPeer]] = []
        self.loaded: list[tuple[Lot, ...]] = []
        self.events: list[Event] = []
        self.store_checks: list[Event] = []
        """These events are not among `events`."""
        self.open: ModelDemand | None = None
        self.swarm = Wanted(frozenset(), (), {})
        self.weights = ModelSync(
            self.store,
            wanted,
            Rate(0),
            disk_bytes,
            lambda _name: self.holders,
            lambda _name: self.releases,
            self._listed,
            lambda: self.swarm,
            lambda lots, _form: self.loaded.append(tuple(lots)),
            self._note,
        )

    def _listed(self, name: str) -> list[Release]:
        return [self.store.manifest(name).release] if self.store.changed(name) else []

    def _note(self, event: Event) -> None:
        (self.store_checks if isinstance(event, StoreChecked) else self.events).append(event)

    def missing_blobs(self) -> int:
        self.weights._count_missing()
        return self.weights.status().missing_blobs

    async def until(self, check: Callable[[], object]) -> None:
        """Run it until something is so."""
        task = asyncio.create_task(self.weights.run(lambda: self.open), name="weights")
        await until_async(check, poll_s=0.005)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def with_trunk(device: Device, store: Store, model) -> None:
    """As after the model was found."""
    with device.store.lock():
        for ref in model.trunk_blobs() + model.text_blobs():
            device.store.put(store.blob_path(ref).read_bytes())
        device.store.save(model)
    device.open = model.demand()
