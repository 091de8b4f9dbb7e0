"""A model that its owner has removed from one device stays open there while the swarm serves it."""

import asyncio

from lab.models.importing import linked
from tests.harness.weight_sync import LOTS, Device, holding


def test_a_new_share_brings_back_the_trunk_that_its_load_reads(tmp_path, tiny_store, tiny) -> None:
    device = Device(linked(tiny_store, tmp_path / "store").root)
    device.open = tiny.demand()

    async def main() -> None:
        async with holding(tiny_store) as (holder, _server):
            device.holders = [(tiny.release, holder)]
            device.weights.load(device.open, LOTS[:1])
            await device.until(lambda: device.loaded)
            device.store.remove("tiny")
            device.weights.load(device.open, LOTS[1:])
            await device.until(lambda: device.loaded[1:])

    asyncio.run(main())
    assert all(map(device.store.has, tiny.trunk_blobs()))
    assert (device.events, device.store.names()) == ([], [])
