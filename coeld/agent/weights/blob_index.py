"""Maps between the lots of the open model and the blobs that hold their weights."""

import asyncio
from collections.abc import Iterable

from coeld.ids import Lot
from coeld.sizing.facts import ModelDemand
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store


class BlobIndex:
    """Follows the version that the engine has open. It is empty until the first `use`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._model: ModelDemand | None = None
        self.manifest: Manifest | None = None
        self.lots: dict[str, list[Lot]] = {}
        """Lists the lots whose weights each blob holds, by the blob's sha256."""

    async def use(self, model: ModelDemand, again: bool = False) -> Manifest:
        """Index `model`, unless that is done and not wanted `again`. Raises ModelError if its
        manifest is unreadable."""
        if again or self.manifest is None or self._model != model:
            self.manifest = await asyncio.to_thread(self._store.version, model.name, model.model)
            self._model = model
            self.lots = {}
            for lot in model.lots():
                ref = self.manifest.experts[lot.layer][lot.expert]
                self.lots.setdefault(ref.sha256, []).append(lot)
        return self.manifest

    async def blobs_of(self, model: ModelDemand, lots: Iterable[Lot]) -> list[BlobRef]:
        """Return the blob of each lot. Raises ModelError."""
        experts = (await self.use(model)).experts
        return [experts[lot.layer][lot.expert] for lot in lots]
