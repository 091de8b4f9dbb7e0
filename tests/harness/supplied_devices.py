"""A device that fetches weights, and one other device that holds the whole model."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from coeld.agent.weights.exchange import BlobServer
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from tests.harness.weight_sync import Device, holding


@asynccontextmanager
async def supplied(device: Device, store: Store, model: Manifest) -> AsyncIterator[BlobServer]:
    """Serve the store, and make it the device's only holder of the model."""
    async with holding(store) as (holder, server):
        device.holders = [(model.release, holder)]
        yield server


def fetch_until(device: Device, store: Store, model: Manifest, check: Callable[[], object]) -> None:
    async def main() -> None:
        async with supplied(device, store, model):
            await device.until(check)

    asyncio.run(main())
