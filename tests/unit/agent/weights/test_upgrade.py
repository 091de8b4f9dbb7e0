"""How a newer version comes onto a disk: from the own store or from others, or not at all."""

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from coeld.agent.support.http_client import HttpPeer
from coeld.agent.weights import sync
from coeld.ids import Lot
from coeld.store.store import Store
from coeld.swarm.events import ReleaseFound
from coeld.swarm.storage.disk import Wanted
from coeld.wire.records import Release
from coeld.wire.rollout import RolloutProgress
from tests.harness.weight_sync import Device, holding

LOTS = {Lot(1, 2), Lot(2, 0)}


@pytest.fixture(autouse=True)
def impatient(monkeypatch) -> None:
    monkeypatch.setattr(sync, "RETRY_S", 0.02)


def device_with(store: Store, root: Path, **options: int) -> Device:
    """A device that serves some lots of the first version, which is whole on its disk."""
    first = store.versions("tiny")[0]
    device = Device(root, **options)
    with device.store.lock():
        for ref in first.blobs():
            os.link(store.blob_path(ref), device.store.blob_path(ref))
        device.store.save(first)
    device.open = first.demand()
    device.swarm = Wanted(LOTS, (), {})
    return device


def reported(device: Device) -> list[tuple[int, RolloutProgress]]:
    found = [event for event in device.events if isinstance(event, ReleaseFound)]
    return [(event.demand.version, event.progress) for event in found]


def reaches(device: Device, progress: RolloutProgress) -> Callable[[], bool]:
    return lambda: bool(reported(device)) and reported(device)[-1][1] is progress


async def against(device: Device, store: Store, check: Callable[[], object]) -> None:
    """Another device has both versions, and says so."""
    async with holding(store) as (holder, _server):
        newest = store.manifest("tiny")
        device.holders = [(newest.release, holder)]
        device.releases = [(newest.release, holder)]
        await device.until(check)


def test_a_newer_version_of_another_device_is_fetched_and_then_ready(
    tmp_path, two_versions
) -> None:
    device = device_with(two_versions, tmp_path / "d", copies=True)
    asyncio.run(against(device, two_versions, reaches(device, RolloutProgress.READY)))
    assert reported(device) == [(2, RolloutProgress.FETCHING), (2, RolloutProgress.READY)]
    assert [manifest.version for manifest in device.store.versions("tiny")] == [1, 2]
    assert all(device.store.has(ref) for ref in device.store.manifest("tiny").blobs())


def test_an_idle_device_leaves_the_disk_alone_until_a_version_is_listed(
    tmp_path, two_versions, monkeypatch
) -> None:
    device = device_with(two_versions, tmp_path / "d")
    upgrader, (first, second) = device.weights._upgrader, two_versions.versions("tiny")
    listed, asked, changed = [first.release], [], device.store.changed
    monkeypatch.setattr(upgrader, "_listed", lambda _name: listed)
    monkeypatch.setattr(device.store, "changed", lambda name: asked.append(name) or changed(name))

    def asks_the_disk() -> bool:
        asked.clear()
        asyncio.run(upgrader.step(device.open))
        return bool(asked)

    assert [asks_the_disk(), asks_the_disk()] == [True, False]
    listed[0] = second.release
    assert asks_the_disk()


def test_where_the_disk_is_short_what_is_served_now_is_enough(tmp_path, two_versions) -> None:
    device = device_with(two_versions, tmp_path / "d")  # nothing to spare
    asyncio.run(against(device, two_versions, reaches(device, RolloutProgress.READY)))
    second = device.store.manifest("tiny")
    here = {
        Lot(layer, expert)
        for layer, experts in enumerate(second.experts)
        for expert, ref in enumerate(experts)
        if device.store.has(ref)
    }
    assert here == LOTS


def test_a_disk_that_is_too_small_is_told_and_the_old_version_stays(
    tmp_path, two_versions, caplog
) -> None:
    first = two_versions.versions("tiny")[0]
    size = sum(ref.bytes for ref in first.blobs())
    device = device_with(two_versions, tmp_path / "d", disk_bytes=size + 1000)
    asyncio.run(against(device, two_versions, reaches(device, RolloutProgress.FAILED)))
    assert reported(device) == [(2, RolloutProgress.FETCHING), (2, RolloutProgress.FAILED)]
    assert "device.disk_mb" in device.weights.status().next.trouble
    assert "stays on version 1" in caplog.text
    assert device.store.versions("tiny") == [first]


def test_a_manifest_that_nobody_hands_out_is_told_until_somebody_does(
    tmp_path, two_versions, caplog, monkeypatch
) -> None:
    monkeypatch.setattr(sync, "PATIENCE_S", 0.05)
    device = device_with(two_versions, tmp_path / "d", copies=True)
    second = two_versions.manifest("tiny")

    async def main() -> None:
        async with holding(two_versions) as (holder, _server):
            pass  # it has gone, and its record is still there
        device.releases = [(second.release, holder)]
        await device.until(reaches(device, RolloutProgress.FAILED))
        failed = device.weights.status().next
        assert (failed.version, second.hash[:8] in failed.trouble) == (2, True)
        await against(device, two_versions, reaches(device, RolloutProgress.READY))

    asyncio.run(main())
    assert reported(device) == [(2, RolloutProgress.FAILED), (2, RolloutProgress.READY)]
    assert caplog.text.count("stays on version 1 of tiny") == 1
    demands = [event.demand for event in device.events if isinstance(event, ReleaseFound)]
    assert {demand.model for demand in demands} == {second.hash}
    assert device.weights.status().next.trouble == ""


def test_a_version_that_was_added_here_is_ready_at_once(tmp_path, two_versions) -> None:
    device = Device(two_versions.root)
    device.open = two_versions.versions("tiny")[0].demand()
    asyncio.run(device.until(reaches(device, RolloutProgress.READY)))
    assert device.weights.status().fetched_bytes == 0


def test_who_tells_of_a_version_that_it_has_not_is_not_believed(tmp_path, two_versions) -> None:
    device = device_with(two_versions, tmp_path / "d")
    second = two_versions.manifest("tiny")

    async def main() -> None:
        async with holding(two_versions) as (holder, _server):
            device.holders = [(second.release, holder)]
            device.releases = [(Release(9, second.hash), holder)]
            await device.until(lambda: "is not" in device.weights.status().next.trouble)

    asyncio.run(main())
    assert reported(device) == []


def test_older_versions_are_removed_once_nobody_has_one_open(tmp_path, two_versions) -> None:
    first, second = two_versions.versions("tiny")
    device = Device(two_versions.root)
    device.open = second.demand()
    device.releases = [(first.release, HttpPeer("127.0.0.1", 1))]
    rounds = 0

    def watched() -> bool:
        nonlocal rounds
        rounds += 1
        if rounds == 20:
            assert two_versions.versions("tiny") == [first, second]
            device.releases = [(second.release, HttpPeer("127.0.0.1", 1))]
        return two_versions.versions("tiny") == [second]

    asyncio.run(device.until(watched))
    assert rounds >= 20
    assert reported(device) == []


def test_a_model_that_is_removed_while_it_is_open_is_no_trouble(tmp_path, two_versions) -> None:
    device = Device(two_versions.root)
    device.open = replace(two_versions.manifest("tiny").demand(), name="gone")
    rounds = iter(range(10))
    asyncio.run(device.until(lambda: next(rounds, None) is None))
    assert device.weights.status().next.trouble == ""
