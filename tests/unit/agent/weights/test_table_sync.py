"""An agent fetches as much of the n-gram table as its disk allows, and says what it has."""

import asyncio

import pytest

from coeld.agent.weights import sync
from coeld.sizing.lot_sets import from_bytes
from coeld.swarm.events import TableChecked
from coeld.swarm.storage.disk import Wanted
from coeld.swarm.storage.table_parts import TableCopies
from coeld.wire.records import TableHolding
from lab.models.importing import linked
from tests.harness.ngram_tables import tiny_qwen4
from tests.harness.supplied_devices import fetch_until, supplied
from tests.harness.weight_sync import Device, with_trunk


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_qwen4(tmp_path_factory.mktemp("qwen4"))


@pytest.fixture(autouse=True)
def impatient(monkeypatch) -> None:
    monkeypatch.setattr(sync, "COLLECT_S", 0.01)


def reported(device: Device) -> TableHolding:
    reports = [event.holding for event in device.events if isinstance(event, TableChecked)]
    return reports[-1] if reports else TableHolding(1, 0, b"", False)


def test_a_large_disk_takes_the_table_and_a_deleted_part_again(tmp_path, model) -> None:
    store, manifest = model
    device, parts = Device(tmp_path, "qwen4", copies=True), manifest.ngram_table.parts
    with_trunk(device, store, manifest)
    everything = (1 << len(parts)) - 1
    device.swarm = Wanted((), (), {}, table=TableCopies("me", {"importer": everything}))

    async def main() -> None:
        async with supplied(device, store, manifest):
            await device.until(lambda: all(map(device.store.has, manifest.blobs())))
            device.store.delete([parts[2].sha256])
            device.events.clear()
            await device.until(lambda: from_bytes(reported(device).held) == everything)

    asyncio.run(main())
    assert from_bytes(device.events[0].holding.held) == everything - 4
    device.store.verify(parts)


def test_a_small_disk_takes_only_parts_with_one_copy_until_it_is_full(tmp_path, model) -> None:
    store, manifest = model
    device, parts = Device(tmp_path, "qwen4", copies=True), manifest.ngram_table.parts
    with_trunk(device, store, manifest)
    limit = device.weights.budget.limit_bytes = device.store.used_bytes() + 3 * parts[0].bytes
    everything, rare = (1 << len(parts)) - 1, 0b111110
    disks = {"importer": everything, "other": everything - rare}
    device.swarm = Wanted((), (), {}, table=TableCopies("me", disks))
    fetch_until(device, store, manifest, lambda: reported(device).full)
    held = from_bytes(reported(device).held)
    assert (held.bit_count(), held & ~rare, device.store.used_bytes()) == (3, 0, limit)


def test_a_store_above_its_budget_deletes_parts_that_others_have(tmp_path, model) -> None:
    store, manifest = model
    parts, own = manifest.ngram_table.parts, linked(store, tmp_path / "own")
    limit = own.used_bytes() - 2 * parts[0].bytes
    device = Device(own.root, "qwen4", copies=True, disk_bytes=limit)
    copies = TableCopies("me", dict.fromkeys(("me", "b", "c"), (1 << len(parts)) - 1))
    device.open, device.swarm = manifest.demand(), Wanted((), (), {}, table=copies)
    fetch_until(device, store, manifest, lambda: own.used_bytes() <= limit)
    deleted = [at for at, ref in enumerate(parts) if not own.has(ref)]
    assert deleted == copies.deletable(deleted, 2) != []
    assert all(map(own.has, manifest.expert_blobs()))
