"""What an agent fetches and when: orders of the node first, a model for who has none, the rest."""

import asyncio
import threading
from dataclasses import replace

import pytest

from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.support.tasks import run_until
from coeld.agent.weights import exchange, sync
from coeld.agent.weights.rate import Rate
from coeld.errors import DiskFull, FetchFailed
from coeld.ids import Lot
from coeld.store import store as store_module
from coeld.store.store import Store
from coeld.swarm.storage.disk import Wanted
from coeld.wire.ipc import commands, events
from coeld.wire.ipc.node import LoadFailed
from lab.models.importing import linked
from lab.waiting import WAIT_S, until_async
from tests.harness.supplied_devices import fetch_until, supplied
from tests.harness.weight_sync import LOTS, Device, complete, holding, with_trunk


@pytest.fixture
def with_model(tmp_path, tiny_store, tiny):
    """Returns a function that makes a device which has opened the model, and has no experts."""

    def make(**options) -> Device:
        device = Device(tmp_path, **options)
        with_trunk(device, tiny_store, tiny)
        return device

    return make


def test_a_device_without_a_model_takes_the_swarms(tmp_path, tiny_store, tiny) -> None:
    device = Device(tmp_path)
    fetch_until(device, tiny_store, tiny, lambda: device.store.names() == ["tiny"])
    assert device.store.manifest("tiny").hash == tiny.hash
    assert all(device.store.has(ref) for ref in tiny.trunk_blobs() + tiny.text_blobs())
    assert not device.store.has(tiny.experts[0][0])


def test_no_manifest_is_parsed_or_saved_in_the_loop(tmp_path, tiny_store, tiny, monkeypatch):
    device, threads, orders = Device(tmp_path), [], []

    def noting_the_thread(function):
        return lambda *arguments: threads.append(threading.current_thread()) or function(*arguments)

    for module, name in (store_module, "parse_manifest"), (sync, "adopt"):
        monkeypatch.setattr(module, name, noting_the_thread(getattr(module, name)))
    client = ModelClient(0, device.store, orders.append, device.events.append)

    async def opens(count: int) -> None:
        await until_async(lambda: [*map(type, orders)].count(commands.OpenSlot) == count)

    async def main() -> None:
        client.engine_started(("", 0))
        client.assign("tiny")
        async with supplied(device, tiny_store, tiny), asyncio.timeout(WAIT_S):
            await run_until(opens(1), device.weights.run(lambda: None, client.open_if_there))
        client.handle(events.SlotOpened(0, "tiny", tiny.hash, 64))
        assert client.model == tiny.demand()
        client.store = Store(tmp_path)  # as after a restart
        client.assign("tiny")
        await opens(2)

    asyncio.run(main())
    assert threads
    assert threading.current_thread() not in threads


def test_a_device_that_is_to_serve_another_model_takes_none(tmp_path, tiny_store, tiny) -> None:
    device = Device(tmp_path, wanted="another")

    async def main() -> None:
        async with supplied(device, tiny_store, tiny) as server:
            await device.until(lambda: "is tiny" in device.weights.open_error)
            assert server.rate.taken_bytes == 0

    asyncio.run(main())
    assert device.store.names() == []


def test_lots_that_were_won_are_fetched_before_they_are_loaded(
    with_model, tiny_store, tiny
) -> None:
    device = with_model()

    async def main() -> None:
        async with supplied(device, tiny_store, tiny):
            device.weights.load(tiny.demand(), LOTS)
            assert device.loaded == []
            await device.until(lambda: device.loaded)
        device.weights.load(tiny.demand(), LOTS[:1])  # it is here now, and needs no holder
        await device.until(lambda: device.loaded[1:])

    asyncio.run(main())
    assert device.loaded == [LOTS, LOTS[:1]]
    assert all(device.store.has(tiny.experts[lot.layer][lot.expert]) for lot in LOTS)
    assert not device.store.has(tiny.experts[1][0])  # no room was to spare


@pytest.mark.parametrize("completes", [True, False])
def test_a_long_download_loads_the_lots_that_have_arrived(
    with_model, tiny_store, tiny, monkeypatch, completes
) -> None:
    monkeypatch.setattr(sync, "PARTIAL_LOAD_S", 0.01)
    device = with_model()
    fetch_blob = exchange._FetchQueue._fetch_blob

    async def main() -> None:
        loaded = asyncio.Event()
        device.weights._load = lambda lots, _form: (device.loaded.append((*lots,)), loaded.set())

        async def second_waits_for_a_load(queue, ref, connection) -> None:
            if ref == tiny.experts[2][1]:
                await loaded.wait()
                if not completes:
                    raise FetchFailed("it is gone")
            await fetch_blob(queue, ref, connection)

        monkeypatch.setattr(exchange._FetchQueue, "_fetch_blob", second_waits_for_a_load)
        async with supplied(device, tiny_store, tiny):
            device.weights.load(tiny.demand(), LOTS[::-1])
            await device.until(lambda: device.loaded[1:] or device.events)

    asyncio.run(main())
    assert device.loaded == ([LOTS[:1], LOTS[1:]] if completes else [LOTS[:1]])
    assert [event.lots for event in device.events] == ([] if completes else [LOTS[1:]])


def test_what_a_model_cannot_be_opened_without_is_fetched_again(
    with_model, tiny_store, tiny
) -> None:
    device = with_model()
    device.open = None  # for the engine found a damaged blob, and removed it
    device.store.delete([tiny.trunk[1].sha256])
    fetch_until(device, tiny_store, tiny, lambda: device.store.has(tiny.trunk[1]))
    device.store.verify(tiny.trunk_blobs())


def test_with_room_to_spare_everything_follows_and_so_does_a_removed_copy(
    with_model, tiny_store, tiny, monkeypatch
) -> None:
    monkeypatch.setattr(sync, "COLLECT_S", 0.02)
    device, lost = with_model(copies=True), tiny.experts[1][5]

    async def main() -> None:
        async with supplied(device, tiny_store, tiny) as server:
            await device.until(lambda: all(map(device.store.has, tiny.blobs())))
            assert device.weights.status().fetched_bytes == server.rate.taken_bytes
            assert complete(device.store, tiny)
            assert device.missing_blobs() == 0
            device.store.delete([lost.sha256])
            await device.until(lambda: device.store.has(lost))

    asyncio.run(main())


def test_lots_that_nobody_has_have_failed(with_model, tiny) -> None:
    device = with_model()

    async def main() -> None:
        device.weights.load(tiny.demand(), LOTS)
        await device.until(lambda: device.events)
        device.open = replace(tiny.demand(), name="gone")
        device.weights.load(device.open, LOTS)
        await device.until(lambda: device.events[1:])

    asyncio.run(main())
    event, for_gone_model = device.events
    assert isinstance(event, LoadFailed)
    assert event.lots == LOTS
    assert "no device is known" in event.why
    assert "coeld model add" in event.why
    assert device.loaded == []
    assert isinstance(for_gone_model, LoadFailed)


def test_orders_of_an_engine_that_has_gone_are_forgotten(with_model, tiny_store, tiny) -> None:
    device = with_model()
    device.weights.load(tiny.demand(), LOTS)
    device.weights.forget()
    device.weights.load(tiny.demand(), LOTS[1:])
    fetch_until(device, tiny_store, tiny, lambda: device.loaded)
    assert device.loaded == [LOTS[1:]]
    assert device.events == []


def expert_bytes(model) -> int:
    return sum({ref.sha256: ref.bytes for layer in model.experts for ref in layer}.values())


def test_a_store_beyond_its_budget_lets_copies_go_and_keeps_what_is_needed(
    tmp_path, tiny_store, tiny
) -> None:
    sizes = sum(ref.bytes for ref in tiny.blobs())
    device = Device(tmp_path, disk_bytes=sizes - expert_bytes(tiny) // 2)
    with device.store.lock():
        for ref in tiny.blobs():
            device.store.put(tiny_store.blob_path(ref).read_bytes())
        device.store.save(tiny)
    device.open = tiny.demand()
    lots = tiny.demand().lots()
    kept, alone = set(lots[:8]), set(lots[8:12])
    served = {lot: 1 + lot.expert % 2 for lot in lots if lot not in alone}
    device.swarm = Wanted(frozenset(kept), (), served)
    asyncio.run(device.until(lambda: device.weights.budget.deleted_bytes))
    gone = {lot for lot in lots if not device.store.has(tiny.experts[lot.layer][lot.expert])}
    assert gone
    assert not gone & (kept | alone)
    assert device.store.used_bytes() <= sizes - expert_bytes(tiny) // 2
    twice = {lot for lot in served if served[lot] == 2 and lot not in kept}
    assert twice <= gone or gone <= twice
    assert device.missing_blobs() == len(gone)
    assert all(device.store.has(ref) for ref in tiny.trunk_blobs() + tiny.text_blobs())


def test_a_full_store_deletes_spare_copies_for_its_share_or_fails_the_load(
    with_model, tiny_store, tiny
) -> None:
    needed = sum(ref.bytes for ref in tiny.trunk_blobs() + tiny.text_blobs())
    layer = sum(ref.bytes for ref in tiny.experts[0])
    device = with_model(disk_bytes=needed + layer + 1000)
    lots = tiny.demand().lots()
    first, second = tuple(lots[:8]), tuple(lots[8:16])
    device.swarm = Wanted(frozenset(second), (), dict.fromkeys(first, 1))

    async def main() -> None:
        async with supplied(device, tiny_store, tiny):
            for order in (first, second):
                device.weights.load(tiny.demand(), order)
                await device.until(lambda order=order: order in device.loaded)
            device.swarm = Wanted(frozenset(second), (), {})
            device.weights.load(tiny.demand(), first)
            await device.until(lambda: device.events)

    asyncio.run(main())
    assert device.loaded == [first, second]
    assert device.store.used_bytes() <= needed + layer + 1000
    (event,) = device.events
    assert isinstance(event, LoadFailed)
    assert "device.disk_mb" in event.why


def test_the_loop_runs_during_a_scan_and_an_order_given_then_waits_for_no_timer(
    with_model, tiny_store, tiny, monkeypatch
) -> None:
    monkeypatch.setattr(sync, "POLL_S", 1e9)
    device = with_model(disk_bytes=1 << 40)
    used_bytes, scanners = device.store.used_bytes, set()

    async def main() -> None:
        loop = asyncio.get_running_loop()

        def scan() -> int:
            if not scanners:
                loop.call_soon_threadsafe(device.weights.load, tiny.demand(), LOTS)
            scanners.add(threading.current_thread())
            return used_bytes()

        monkeypatch.setattr(device.store, "used_bytes", scan)
        async with supplied(device, tiny_store, tiny):
            await device.until(lambda: device.loaded)

    asyncio.run(main())
    assert device.loaded == [LOTS]
    assert threading.current_thread() not in scanners


def test_the_loop_runs_during_a_deletion_and_does_not_load_what_is_being_deleted(
    with_model, tiny_store, tiny, monkeypatch
) -> None:
    needed = sum(ref.bytes for ref in tiny.trunk_blobs() + tiny.text_blobs())
    copy = tiny.experts[0][0]
    device = with_model(disk_bytes=needed + copy.bytes)
    with device.store.lock():
        device.store.put(tiny_store.blob_path(copy).read_bytes())
    device.swarm = Wanted(frozenset(), (), dict.fromkeys(LOTS, 1))
    delete, ordered = device.store.delete, threading.Event()

    async def main() -> None:
        loop = asyncio.get_running_loop()

        def order_the_copy() -> None:
            device.weights.load(tiny.demand(), LOTS[:1])
            ordered.set()

        def slow_delete(names) -> None:
            if not ordered.is_set():
                loop.call_soon_threadsafe(order_the_copy)
                assert ordered.wait(WAIT_S)
            delete(names)

        monkeypatch.setattr(device.store, "delete", slow_delete)
        async with supplied(device, tiny_store, tiny):
            device.weights.load(tiny.demand(), LOTS[1:])
            await device.until(lambda: device.loaded[1:])

    asyncio.run(main())
    assert device.loaded == [LOTS[1:], LOTS[:1]]
    assert device.store.has(copy)


def test_what_only_one_other_device_serves_is_copied_first_and_the_budget_is_kept(
    with_model, tiny_store, tiny
) -> None:
    needed = sum(ref.bytes for ref in tiny.trunk_blobs() + tiny.text_blobs())
    layer = sum(ref.bytes for ref in tiny.experts[0])
    device = with_model(copies=True, disk_bytes=needed + layer + 1000)
    lots = tiny.demand().lots()
    device.swarm = Wanted(frozenset(), (), {lot: 1 if lot.layer == 1 else 2 for lot in lots})
    fetch_until(
        device, tiny_store, tiny, lambda: all(device.store.has(ref) for ref in tiny.experts[1])
    )
    here = [lot for lot in lots if device.store.has(tiny.experts[lot.layer][lot.expert])]
    assert {lot.layer for lot in here} == {1}
    assert device.weights.budget.deleted_bytes == 0


def test_a_load_order_preempts_the_background_copy(with_model, tiny_store, tiny) -> None:
    device = with_model(copies=True)
    lots, present = tuple(tiny.demand().lots()[:5]), []
    device.weights._load = lambda *_: present.extend(filter(device.store.has, tiny.expert_blobs()))

    class OrderAtFirstByte(Rate):
        async def take(self, count: int) -> None:
            if not self.taken_bytes:
                device.weights.load(tiny.demand(), lots)
            await super().take(count)

    async def main() -> None:
        async with supplied(device, tiny_store, tiny) as server:
            server.rate = OrderAtFirstByte(0)
            await device.until(lambda: all(map(device.store.has, tiny.blobs())))

    asyncio.run(main())
    assert len(lots) <= len(present) <= len(lots) + exchange.STREAMS


def test_a_small_store_is_not_filled_with_undeletable_copies(with_model, tiny_store, tiny) -> None:
    device = with_model(copies=True, disk_bytes=sum(r.bytes for r in tiny.blobs()) - 1)
    device.swarm = Wanted(frozenset(), (), dict.fromkeys(LOTS, 2))

    async def main() -> None:
        async with supplied(device, tiny_store, tiny):
            while await device.weights._copy(tiny.demand()):
                pass

    asyncio.run(main())
    assert sum(map(device.store.has, tiny.expert_blobs())) == len(LOTS)


def test_no_copy_is_fetched_while_a_holder_lacks_its_share(with_model, tiny_store, tiny) -> None:
    device = with_model(copies=True)
    lots = tiny.demand().lots()
    device.swarm = Wanted({*lots[:3]}, {*lots[3:6]}, {}, settled=False)

    async def main() -> None:
        async with supplied(device, tiny_store, tiny):
            while await device.weights._copy(tiny.demand()):
                pass

    asyncio.run(main())
    assert [lot for lot in lots if device.store.has(tiny.experts[lot[0]][lot[1]])] == [*lots[:3]]


def test_claimed_lots_are_prefetched_before_any_copy(with_model, tiny_store, tiny) -> None:
    device = with_model(copies=True)
    device.swarm = Wanted(frozenset(LOTS), (), {Lot(1, 0): 1})

    async def main() -> None:
        async with supplied(device, tiny_store, tiny):
            await device.weights._copy(tiny.demand())

    asyncio.run(main())
    here = [*filter(device.store.has, tiny.expert_blobs())]
    assert here == [tiny.experts[layer][expert] for layer, expert in LOTS]


def test_a_transfer_outside_the_budget_keeps_the_reserve_too(tmp_path, tiny_store, tiny) -> None:
    """Repairs and embedding models are fetched like this."""
    store = Store(tmp_path, 1 << 60)

    async def main() -> None:
        async with holding(tiny_store) as (holder, _server):
            with pytest.raises(DiskFull, match=r"device\.disk_free_mb keeps"):
                await exchange.fetch(store.view(), tiny.blobs(), [holder], Rate(0))

    asyncio.run(main())
    assert store.used_bytes() == 0


def test_a_new_share_brings_back_the_trunk_that_its_load_reads(tmp_path, tiny_store, tiny) -> None:
    """A model that was removed from one device stays open there while the swarm serves it."""
    device = Device(linked(tiny_store, tmp_path / "store").root)
    device.open = tiny.demand()

    async def main() -> None:
        async with supplied(device, tiny_store, tiny):
            device.weights.load(device.open, LOTS[:1])
            await device.until(lambda: device.loaded)
            device.store.remove("tiny")
            device.weights.load(device.open, LOTS[1:])
            await device.until(lambda: device.loaded[1:])

    asyncio.run(main())
    assert all(map(device.store.has, tiny.trunk_blobs()))
    assert (device.events, device.store.names()) == ([], [])
