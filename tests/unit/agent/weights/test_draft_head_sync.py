"""A draft head that was added to a model reaches the devices that have the model open."""

import asyncio

import pytest
from msgspec.structs import replace

from coeld.agent.weights import sync
from coeld.ids import Lot
from coeld.store.store import Store
from coeld.swarm.events import DraftHeadFound
from coeld.swarm.storage.disk import Wanted
from coeld.ui.cli import main
from lab.models.tiny_hybrids import write_hybrid
from tests.harness.weight_sync import Device, holding


@pytest.fixture(scope="module")
def source(tmp_path_factory) -> Store:
    place = tmp_path_factory.mktemp("hybrid")
    folder = write_hybrid(place / "m", "qwen3_5_moe")
    assert main(["model", "add", str(folder), "--store", str(place / "source")]) == 0
    return Store(place / "source")


@pytest.mark.parametrize("where", ["here", "on another device"])
def test_a_device_finds_the_head_and_fetches_its_own_part_first(
    source, tmp_path, monkeypatch, where
):
    whole, device = source.manifest("m"), Device(tmp_path / "store", "m", copies=True)
    bare, head = replace(whole, draft_head=None), whole.draft_head
    device.store.create()
    device.store.save(bare)
    device.open, device.swarm = bare.demand(), Wanted({Lot(2, 0), Lot(2, 1), Lot(1, 5)}, (), {})
    asked, sources = [], []
    device.weights._draft_head._sources = lambda model: asked.append(model) or sources
    monkeypatch.setattr(sync, "COLLECT_S", 0.02)
    monkeypatch.setattr(sync.ModelSync, "_copy", lambda *_: asyncio.sleep(0, False))

    async def run() -> None:
        async with holding(source) as (holder, _server):
            device.holders = [(whole.release, holder)]
            await device.until(lambda: asked)
            assert not device.events
            if where == "here":
                device.store.save(whole)
            else:
                sources.append(holder)
            own = head.projection, head.trunk, *head.experts[:2]
            await device.until(lambda: all(map(device.store.has, own)))

    asyncio.run(run())
    assert device.store.manifest("m") == whole
    assert device.events == [DraftHeadFound(whole.hash, head.bytes)]
    assert not any(map(device.store.has, head.experts[2:]))
