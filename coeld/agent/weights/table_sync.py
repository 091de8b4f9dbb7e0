"""Keeps this device's share of the open model's n-gram table on its disk, and reports it.

coeld.swarm.storage.table_parts decides which parts that is.
"""

import asyncio

from coeld.agent.weights.disk_budget import DiskBudget
from coeld.agent.weights.downloader import Downloader, first_batch
from coeld.sizing.lot_sets import to_bytes
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.swarm.storage.table_parts import TableCopies
from coeld.wire.records import TableHolding


class TableSync:
    """Its methods do nothing for a model without a table. They raise OSError."""

    def __init__(self, store: Store, downloader: Downloader, budget: DiskBudget) -> None:
        self._store, self._downloader, self._budget = store, downloader, budget
        self._room = 1
        """The disk had room for this many more parts when it was last measured."""

    async def missing(self, manifest: Manifest) -> list[int]:
        """Return the parts that this disk lacks."""
        if (table := manifest.ngram_table) is None:
            return []
        lacking = (at for at, ref in enumerate(table.parts) if not self._store.has(ref))
        return await asyncio.to_thread(list, lacking)

    async def holding(self, manifest: Manifest) -> TableHolding | None:
        """Return what this device advertises about the table."""
        if (table := manifest.ngram_table) is None:
            return None
        held = (1 << len(table.parts)) - 1 - sum(1 << at for at in await self.missing(manifest))
        return TableHolding(len(table.parts), table.parts[0].bytes, to_bytes(held), self._room < 1)

    async def measure_room(self, manifest: Manifest) -> None:
        """Find out how many more parts fit. That may scan the whole store."""
        if (table := manifest.ngram_table) is not None:
            self._room = await self._budget.room_bytes() // table.parts[0].bytes

    async def fetch(self, manifest: Manifest, copies: TableCopies) -> bool:
        """Fetch a batch of parts into the measured room, or return False if none is wanted. Raises
        FetchFailed, DiskFull."""
        table = manifest.ngram_table
        wanted = copies.to_fetch(await self.missing(manifest), self._room)
        if table is None or not wanted:
            return False
        batch = first_batch(table.parts[at] for at in wanted)
        return await self._downloader.fetch_optional(manifest, batch)
