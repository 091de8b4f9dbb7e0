"""Brings the open model's draft head to this device, also one that was added after its import.

A head is no part of the model's hash, so no rollout carries it. A device that lacks it takes it
from the manifest of any member that has one, and then fetches the part that it computes.
"""

import asyncio
import logging
from collections.abc import Callable

from msgspec import structs

from coeld.agent.support.http_client import HttpPeer
from coeld.agent.weights.blob_index import BlobIndex
from coeld.agent.weights.downloader import Downloader
from coeld.agent.weights.exchange import fetch_manifest
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import lot_set
from coeld.store.manifest import Manifest, parse_manifest
from coeld.store.store import Store
from coeld.swarm.events import DraftHeadFound, SlotEvent
from coeld.swarm.storage.disk import Wanted

log = logging.getLogger(__name__)

HeadSources = Callable[[ModelDemand], list[HttpPeer]]
"""Returns the other devices that have a draft head for this version of a model."""


class DraftHeadSync:
    def __init__(
        self,
        store: Store,
        index: BlobIndex,
        downloader: Downloader,
        sources: HeadSources,
        emit: Callable[[SlotEvent], None],
    ) -> None:
        self._store, self._index, self._downloader = store, index, downloader
        self._sources, self._emit = sources, emit
        self._store_state: tuple[int, ...] = ()
        self._reported: ModelDemand | None = None

    async def step(self, model: ModelDemand, wanted: Callable[[], Wanted]) -> bool:
        """Return whether a batch of blobs was fetched. Raises CoeldError, OSError."""
        if not (state := await asyncio.to_thread(self._store.changed, model.name)):
            return False
        manifest = await self._index.use(model)
        if manifest.draft_head is None and state != self._store_state:
            manifest, self._store_state = await self._index.use(model, again=True), state
        if manifest.draft_head is None and (sources := self._sources(model)):
            theirs = await fetch_manifest(model.model, sources, model.name, parse_manifest)
            await asyncio.to_thread(_add_head, self._store.view(), model.name, theirs)
            manifest = await self._index.use(model, again=True)
        if (head := manifest.draft_head) is None:
            return False
        if model is not self._reported and not model.draft_head_bytes:
            self._reported = model
            self._emit(DraftHeadFound(model.model, head.bytes))
        if not (swarm := wanted()).settled:
            return False
        blobs = head.blobs_for(model.experts, model.last_layer(lot_set(swarm.kept, model.experts)))
        missing = await self._downloader.missing(blobs)
        return bool(missing) and await self._downloader.fetch_optional(manifest, missing)


def _add_head(store: Store, name: str, theirs: Manifest) -> None:
    with store.lock():
        own = store.manifest(name)
        if own.hash == theirs.hash and theirs.draft_head and not own.draft_head:
            store.save(structs.replace(own, draft_head=theirs.draft_head))
            log.info("%s has got its draft head from the swarm", name)
