"""A lost MQTT connection leaves neither a traceback nor memory behind."""

import asyncio
import contextlib
import gc
import math
import socket
import struct
import weakref

import aiomqtt
import pytest
import uvloop

from coeld.agent.bus import garbage, patches
from coeld.agent.bus.broker import EmbeddedBroker
from coeld.agent.bus.patches import close, disconnection, limit_client, write_while_open
from coeld.agent.bus.topics import Topics
from coeld.swarm.events import NeighbourLost
from lab.waiting import until_async
from tests.fakes.bus import WAIT_S, Station, linked
from tests.harness.mqtt_packets import connect

CONNACK, PUBLISH, PINGREQ = b"\x20\x02\0\0", b"\x30\x04\0\x01tx", b"\xc0\0"


def test_a_reset_behind_unread_messages_is_a_lost_connection() -> None:
    """What a device finds on its sockets when it wakes from a freeze."""

    async def scenario(server: socket.socket) -> list[object]:
        failures: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, what: failures.append(what))
        client = aiomqtt.Client(*server.getsockname(), keepalive=1)
        write_while_open(client)
        connecting = asyncio.create_task(client.__aenter__())
        with (await asyncio.to_thread(server.accept))[0] as broker:
            await asyncio.to_thread(broker.recv, 1000)
            broker.sendall(CONNACK)
            await connecting
            broker.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            broker.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            broker.sendall(20 * PUBLISH)
        with pytest.raises(aiomqtt.MqttError):
            async with asyncio.timeout(WAIT_S):
                _ = [message async for message in client.messages]
        await close(client, 1)
        return failures

    with socket.create_server(("127.0.0.1", 0)) as server:
        assert uvloop.run(scenario(server)) == []


def test_a_broker_that_hangs_up_is_noticed_without_reading_messages() -> None:
    async def scenario(server: socket.socket) -> None:
        client = aiomqtt.Client(*server.getsockname())
        connecting = asyncio.create_task(client.__aenter__())
        with (await asyncio.to_thread(server.accept))[0] as broker:
            ended = asyncio.create_task(disconnection(client))
            await asyncio.to_thread(broker.recv, 1000)
            broker.sendall(CONNACK)
            await connecting
            assert not ended.done()
        with pytest.raises(aiomqtt.MqttError, match="the connection has ended"):
            await asyncio.wait_for(ended, WAIT_S)
        await close(client, 1)

    with socket.create_server(("127.0.0.1", 0)) as server:
        uvloop.run(scenario(server))


def test_a_client_pings_when_the_agent_wakes_up_anyway(monkeypatch) -> None:
    intervals_s = []
    monkeypatch.setattr(patches, "aligned_delay_s", lambda s: intervals_s.append(s) or 0.01)

    async def scenario(server: socket.socket) -> bytes:
        client = aiomqtt.Client(*server.getsockname(), keepalive=1)
        patches.share_wake_ups(client)
        connecting = asyncio.create_task(client.__aenter__())
        with (await asyncio.to_thread(server.accept))[0] as broker:
            broker.settimeout(WAIT_S)
            await asyncio.to_thread(broker.recv, 1000)
            broker.sendall(CONNACK)
            await connecting
            received = await asyncio.to_thread(broker.recv, 1000)
            await close(client, 1)
        return received

    with socket.create_server(("127.0.0.1", 0)) as server:
        assert uvloop.run(scenario(server)) == PINGREQ
    assert {*intervals_s} == {patches.MISC_S}


def test_a_broker_may_hang_up_just_after_the_attempt_was_cancelled() -> None:
    async def scenario(server: socket.socket) -> list[object]:
        failures: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, what: failures.append(what))
        client = aiomqtt.Client(*server.getsockname())
        limit_client(client, WAIT_S, 1000)
        connecting = asyncio.create_task(client.__aenter__())
        with (await asyncio.to_thread(server.accept))[0]:
            await until_async(lambda: client._connected._callbacks)  # it waits for the CONNACK
            connecting.cancel()
            await asyncio.wait([connecting])
        await until_async(lambda: failures or client._disconnected.done())
        await close(client, 1)
        return failures

    with socket.create_server(("127.0.0.1", 0)) as server:
        assert uvloop.run(scenario(server)) == []


def test_closed_clients_are_freed_without_automatic_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(garbage, "PAUSE_S", 0)
    monkeypatch.setattr("coeld.agent.bus.mqtt.SEED_CHECK_S", 0.05)

    async def scenario() -> None:
        async with Station(1).on_air() as one:
            clients = []
            for number in range(2, 8):
                async with Station(number, seeds=[("127.0.0.1", one.bus.port)]).on_air() as other:
                    await linked(one, other)
                    clients += [weakref.ref(link._client) for link in other.bus._links.values()]
            await until_async(lambda: clients[0]() is None)

    gc.disable()
    try:
        asyncio.run(scenario())
    finally:
        gc.enable()


def test_a_device_that_returns_is_heard_without_waiting_out_the_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pausing = asyncio.Event()

    async def pause_until_woken(woken: asyncio.Event, _timeout_s: float) -> None:
        pausing.set()
        await woken.wait()

    async def scenario() -> None:
        async with Station(1).on_air() as one:
            seeds = [("127.0.0.1", one.bus.port)]
            async with Station(2, seeds=seeds).on_air() as two:
                await linked(one, two)
                port = two.bus.port
            await until_async(pausing.is_set)
            one.heard.clear()
            async with Station(2, port, seeds).on_air() as two:
                await linked(one, two)

    monkeypatch.setattr("coeld.agent.bus.link.wait_at_most", pause_until_woken)
    asyncio.run(scenario())


def test_a_link_moves_to_another_path_and_nobody_is_suspected() -> None:
    async def scenario() -> None:
        one, two, three = map(Station, (1, 2, 3))
        async with one.on_air(), two.on_air(), three.on_air():
            for listener in (two, three):
                listener.bus.connect(one.node, "127.0.0.1", one.bus.port)
            await linked(one, two)
            await linked(one, three)
            (old,) = two.bus._links.values()
            two.bus.use_path(one.node, ("127.0.0.1%lo", one.bus.port), reconnect=False)
            await until_async(lambda: sum(link.up for link in two.bus._links.values()) == 2)
            old._client._client.socket().shutdown(socket.SHUT_RDWR)  # without a goodbye
            await until_async(lambda: not old.up)
            for listener in (two, three):
                listener.heard[:] = [e for e in listener.heard if isinstance(e, NeighbourLost)]
                await linked(one, listener)
            assert [each.lost(two) for each in (one, three)] == [False, False]

    asyncio.run(scenario())


def test_a_new_link_is_closed_only_after_its_device_has_had_time_to_send(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node may give up a dead device between its restart and its first heartbeat."""

    async def scenario() -> None:
        async with Station(1).on_air() as one, Station(2).on_air() as two:
            two.bus.connect(one.node, "127.0.0.1", one.bus.port)
            await linked(one, two)
            monkeypatch.setattr("coeld.agent.bus.mqtt.LINGER_S", math.inf)
            one.bus.disconnect(two.node)
            before = one.messages(two)
            two.bus.publish(two.beat())
            await until_async(lambda: one.messages(two) > before or two.lost(one))
            assert not two.lost(one)
            monkeypatch.setattr("coeld.agent.bus.mqtt.LINGER_S", 0)
            one.bus.disconnect(two.node)
            await two.until(lambda: two.lost(one))

    asyncio.run(scenario())


def test_a_bus_that_is_stopped_just_as_a_link_comes_up_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    subscribe, subscribed = aiomqtt.Client.subscribe, asyncio.Event()

    async def swallowing(client: aiomqtt.Client, topics: list) -> None:
        """Does what `wait_for` does if the cancellation arrives together with the SUBACK."""
        await subscribe(client, topics)
        subscribed.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async def scenario() -> None:
        async with Station(1).on_air() as one:
            two = Station(2, seeds=[("127.0.0.1", one.bus.port)])
            await two.bus.start()
            task = asyncio.create_task(two.bus.run())
            await until_async(lambda: subscribed.is_set() and one.bus.status().broker_clients)
            await until_async(lambda: two.bus.status().broker_clients)
            task.cancel()
            await until_async(task.done)

    monkeypatch.setattr(aiomqtt.Client, "subscribe", swallowing)
    asyncio.run(scenario())


def test_the_socket_is_closed_if_the_disconnect_is_cancelled() -> None:
    async def scenario() -> None:
        async with asyncio.timeout(WAIT_S), Station(1).on_air() as one:
            client = await aiomqtt.Client("127.0.0.1", one.bus.port, identifier="c").__aenter__()
            sock = client._client.socket()
            client._client.on_socket_register_write = lambda *_: None  # DISCONNECT stays queued
            closing = asyncio.create_task(close(client, WAIT_S))
            await asyncio.sleep(0)
            closing.cancel()
            await asyncio.wait([closing])
            assert closing.cancelled()
            assert sock.fileno() == -1

    asyncio.run(scenario())


def old_garbage() -> weakref.ref:
    class Part:
        pass

    part = Part()
    part.owner = part
    gc.collect()  # it is now in the oldest generation
    return weakref.ref(part)


def test_garbage_from_before_a_change_of_swarm_is_freed_although_the_heap_does_not_grow() -> None:
    previous = old_garbage()
    collector = garbage.Collector(0)
    collector.poll(garbage.PAUSE_S / 2)
    assert previous() is not None
    collector.poll(garbage.PAUSE_S)
    assert previous() is None


def test_garbage_is_freed_after_a_collection_that_met_a_large_job() -> None:
    collector = garbage.Collector(0)
    job = [object() for _ in range(10 * garbage.CHANGE_BLOCKS)]
    collector.poll(garbage.PAUSE_S)
    del job
    connection = old_garbage()
    collector.poll(2 * garbage.PAUSE_S)
    assert connection() is None


def test_freed_buffers_are_returned_although_there_is_no_garbage(monkeypatch) -> None:
    trims = []
    monkeypatch.setattr(garbage, "give_memory_back", lambda: trims.append(1))
    collector = garbage.Collector(0)
    for pauses in 1, 1.5, 2:
        collector.poll(pauses * garbage.PAUSE_S)
    assert len(trims) == 2


def test_a_bus_that_is_stopping_opens_no_further_link() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            bus = Station(2, seeds=[("127.0.0.1", one.bus.port)]).bus
            await bus.start()
            running = asyncio.create_task(bus.run())
            await until_async(lambda: any(link.up for link in bus._links.values()))
            running.cancel()
            await asyncio.sleep(0)  # its link now begins to close
            bus.introduce(("localhost", one.bus.port))
            await asyncio.wait([running])
            assert not bus._links

    asyncio.run(scenario())


@pytest.mark.parametrize("keep_alive_s", [0, 60])
def test_a_client_that_gave_up_before_its_connect_was_read_is_forgotten(keep_alive_s: int) -> None:
    async def scenario() -> None:
        lost: list[str] = []
        broker = EmbeddedBroker("127.0.0.1", 0, Topics("test"), lambda _card: None, lost.append)
        await broker.start()
        tasks = asyncio.all_tasks()
        with socket.create_connection(("127.0.0.1", broker.port)) as client:
            client.sendall(connect("impatient", keep_alive_s) + b"\xf0\0")
            await until_async(lambda: lost == ["impatient"])
        await until_async(lambda: broker.clients == 0 and asyncio.all_tasks() == tasks)
        await broker.stop()

    asyncio.run(scenario())
