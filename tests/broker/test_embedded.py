"""The embedded topology: real amqtt brokers on loopback, in this process."""

import asyncio
import contextlib
import gc
import socket
from collections.abc import AsyncIterator
from random import Random

import aiomqtt
import psutil
import pytest

from coeld.agent.bus.broker import CLIENTS_MAX, SUBSCRIPTIONS_MAX, EmbeddedBroker
from coeld.agent.bus.patches import write_while_open
from coeld.agent.bus.topics import Topics
from coeld.errors import StartError
from coeld.ids import NodeId
from coeld.swarm.events import MessageReceived
from coeld.wire.messages import MESSAGE_BYTES_MAX, Delta, encode
from coeld.wire.records import LEVEL, LEVEL_MIN, VERSION, DeviceRecord
from coeld.wire.status_network import IncompatibleDevice
from lab.sizes import sized
from lab.waiting import until_async
from tests.fakes.bus import WAIT_S, Station, linked
from tests.harness.mqtt_packets import connect, packet, subscribe, text

GROWTH_BYTES_MAX = 24 << 20


@contextlib.asynccontextmanager
async def linked_pair() -> AsyncIterator[tuple[Station, Station]]:
    """Only the second knows the other's address."""
    async with (
        Station(1).on_air() as one,
        Station(2, seeds=(("127.0.0.1", one.bus.port),)).on_air() as two,
    ):
        await linked(one, two)
        yield one, two


def rss_bytes() -> int:
    return int(psutil.Process().memory_info().rss)


def arrived(station: Station) -> int:
    (link,) = station.bus.status().links
    return link.messages + link.dropped


def test_two_devices_hear_each_other_although_only_one_knows_the_other() -> None:
    async def scenario() -> None:
        async with linked_pair() as (one, two):
            heard = one.messages(two)
            two.bus.send(one.node, two.beat())
            await one.until(lambda: one.messages(two) > heard)
            assert two.bus.status().links[0].node == one.node

    asyncio.run(scenario())


@pytest.mark.parametrize(("version", "level"), [(VERSION - 1, LEVEL), (VERSION, LEVEL_MIN - 1)])
def test_a_device_with_an_older_version_or_level_is_named_and_not_understood(
    caplog: pytest.LogCaptureFixture, version: int, level: int
) -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one, Station(3).on_air() as old:
            seeds = (("127.0.0.1", one.bus.port), ("127.0.0.1", old.bus.port))
            async with Station(2, seeds=seeds).on_air() as two:
                await linked(one, two)
                topic = old.bus._topics.everybody(old.node)
                record = DeviceRecord(old.node, 1, 1, "kitchen pi", level=level)
                delta = encode(Delta("test", old.node, 1, (record,)))
                named = IncompatibleDevice(old.node, "kitchen pi", "127.0.0.1", version)
                while two.bus.status().older != [named]:
                    old.bus._post(topic, bytes((version,)) + delta[1:])
                    await asyncio.sleep(0.02)
                assert two.messages(old) == 0
                assert two.bus.status().malformed == {}

    asyncio.run(scenario())
    reported = [record.getMessage() for record in caplog.records if "older" in record.getMessage()]
    assert reported == ["kitchen pi at 127.0.0.1 speaks an older version of coeld: update it"]


def test_a_device_that_speaks_a_newer_version_is_listed_until_both_speak_the_same(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario() -> None:
        async with (
            Station(3).on_air() as new,
            Station(2, seeds=(("127.0.0.1", new.bus.port),)).on_air() as two,
        ):
            topic = new.bus._topics.everybody(new.node)
            record = DeviceRecord(new.node, 1, 1, "attic", "10.0.0.7", coeld_version="9.0.0+g1a")
            delta = encode(Delta("test", new.node, 1, (record,)))
            named = IncompatibleDevice(new.node, "attic", "127.0.0.1", VERSION + 1, "9.0.0+g1a")
            async with asyncio.timeout(WAIT_S):
                while two.bus.status().newer != [named]:
                    new.bus._post(topic, bytes((VERSION + 1,)) + delta[1:])
                    await asyncio.sleep(0.02)
            assert two.messages(new) == 0
            assert (two.bus.status().older, two.bus.status().malformed) == ([], {})
            await linked(new, two)
            assert two.bus.status().newer == []

    asyncio.run(scenario())
    lines = [record.getMessage() for record in caplog.records if "newer" in record.getMessage()]
    assert lines == ["attic at 127.0.0.1 speaks a newer version of coeld: update this device"]


def test_a_burst_of_a_thousand_messages_arrives_whole() -> None:
    async def scenario() -> None:
        async with linked_pair() as (one, two):
            two.heard.clear()
            for number in range(1000):
                one.bus.publish(one.beat(1000 + number))
            burst = [1000 + number for number in range(1000)]
            await two.until(lambda: two.messages(one) >= 1000)
            found = [e.message.incarnation for e in two.heard if isinstance(e, MessageReceived)]
            assert [number for number in found if number >= 1000] == burst

    asyncio.run(scenario())


def test_a_neighbour_that_vanishes_is_lost_on_both_ways_and_found_again() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            seeds = (("127.0.0.1", one.bus.port),)
            two = Station(2, seeds=seeds)
            async with two.on_air():
                await linked(one, two)
                port = two.bus.port
            await one.until(lambda: one.lost(two))
            again = Station(2, port=port)  # no seeds: it is one that comes back to two
            async with again.on_air():
                one.heard.clear()
                await linked(one, again)

    asyncio.run(scenario())


def test_a_broker_that_restarts_is_listened_to_again() -> None:
    async def scenario() -> None:
        async with contextlib.AsyncExitStack() as stack:
            one = Station(1)
            async with one.on_air():
                port = one.bus.port
                seeds = (("127.0.0.1", port),)
                two = await stack.enter_async_context(Station(2, seeds=seeds).on_air())
                await linked(one, two)
            await two.until(lambda: two.lost(one))
            two.heard.clear()
            async with Station(1, port=port).on_air() as again:
                await linked(again, two)

    asyncio.run(scenario())


def test_stopping_is_quick_even_while_a_neighbour_is_out_of_reach(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for timeout in ("CONNECT_S", "ANSWER_S", "KEEP_ALIVE_S"):  # waiting for one would hang
        monkeypatch.setattr(f"coeld.agent.bus.link.{timeout}", 600)

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as refusing:
            refusing.bind(("127.0.0.1", 0))
            seeds = (silent.getsockname()[:2], refusing.getsockname()[:2])
            async with asyncio.timeout(60), Station(1, seeds=seeds).on_air() as one:
                one.bus.publish(one.beat())
                await asyncio.sleep(0.2)
                assert [link.up for link in one.bus.status().links].count(False) >= 2

    asyncio.run(scenario())


def test_neighbours_with_impossible_addresses_do_no_harm() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            hosts = ["", "..", "x" * 253, "a..b", "::::", "%", "-", "256.1.1.1", "0.0.0.0"]
            for number, host in enumerate(hosts):
                one.bus.connect(NodeId(f"{number + 50:016x}"), host, 1)
            await asyncio.sleep(0.3)
            seeds = (("127.0.0.1", one.bus.port),)
            async with Station(2, seeds=seeds).on_air() as two:
                await linked(one, two)

    asyncio.run(scenario())


def test_a_port_in_use_is_named() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            with pytest.raises(StartError, match=f"{one.bus.port}.*mqtt_port"):
                await Station(2, port=one.bus.port).bus.start()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "data",
    [
        (packet(0x30, text("coeld/1/test/all/x") + b"hi"),),  # before CONNECT
        (connect("c"), packet(0x30, text("coeld/1/test/all/x") + b"hi")),  # PUBLISH
        (connect("c"), connect("c")),
        (connect("c"), b"\x82\xff\xff\xff\x7f"),  # a SUBSCRIBE of 256 MB
        (b"\x10\xff\xff\xff\x7f" + b"x" * 10_000,),  # a CONNECT of 256 MB
        (connect("c"), b"\x82\xff\xff\xff\xff\xff\xff"),
        (connect("no spaces"),),
        (b"GET / HTTP/1.1\r\n\r\n",),
    ],
)
def test_a_client_that_breaks_a_rule_is_cut_off(data: tuple[bytes, ...]) -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            async with asyncio.timeout(WAIT_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", one.bus.port)
                with contextlib.suppress(ConnectionError):
                    for piece in data:
                        writer.write(piece)
                        await writer.drain()
                    while await reader.read(1000):
                        pass
                writer.transport.abort()

    asyncio.run(scenario())


def test_subscriptions_stay_within_the_swarm_and_are_few() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            wanted = ["#", "$SYS/#", "coeld/1/other/all/+", "coeld/1/test/all/+"]
            wanted += [f"coeld/1/test/to/{i}/+" for i in range(SUBSCRIPTIONS_MAX)]
            reader, writer = await asyncio.open_connection("127.0.0.1", one.bus.port)
            writer.writelines([connect("c"), *map(subscribe, wanted)])
            found = await asyncio.wait_for(reader.readexactly(4 + 5 * len(wanted)), WAIT_S)
            writer.transport.abort()
            granted = list(found[8::5])
            assert granted[:4] == [0x80, 0x80, 0x80, 0]
            assert granted.count(0) == SUBSCRIPTIONS_MAX

    asyncio.run(scenario())


def test_thousands_of_random_packets_at_the_port_harm_nobody() -> None:
    async def scenario() -> None:
        rng = Random(7)
        async with linked_pair() as (one, two):
            before = rss_bytes()
            for round_number in range(sized(30, 100)):
                reader, writer = await asyncio.open_connection("127.0.0.1", one.bus.port)
                if round_number % 2:
                    writer.write(connect(f"c{round_number}"))
                for _ in range(100):
                    kind = rng.choice((0x10, 0x30, 0x82, 0xA2, 0xC0, 0xE0, rng.randrange(256)))
                    writer.write(packet(kind, rng.randbytes(rng.choice((0, 2, 9, 300, 5000)))))
                with contextlib.suppress(ConnectionError):
                    await writer.drain()
                with contextlib.suppress(ConnectionError, TimeoutError):
                    async with asyncio.timeout(0.5):
                        await reader.read()
                writer.transport.abort()
            assert rss_bytes() - before < GROWTH_BYTES_MAX
            two.heard.clear()
            one.bus.publish(one.beat(77))
            await two.until(lambda: two.messages(one) > 0)
            assert not two.lost(one)

    asyncio.run(scenario())


def test_nobody_misses_a_message_because_others_come_and_go(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario() -> None:
        async with linked_pair() as (one, two):

            async def come_and_go(number: int) -> None:
                for round_number in range(10):
                    topic = f"coeld/1/test/to/{number}-{round_number}/+"
                    reader, writer = await asyncio.open_connection("127.0.0.1", one.bus.port)
                    writer.write(connect(f"c{number}-{round_number}") + subscribe(topic))
                    await reader.read(9)
                    writer.write(b"\xe0\0")  # DISCONNECT
                    await reader.read()
                    writer.transport.abort()

            two.heard.clear()
            async with asyncio.TaskGroup() as group:
                guests = [
                    group.create_task(come_and_go(number), name="guest") for number in range(8)
                ]
                sent = 0
                while not all(guest.done() for guest in guests):
                    one.bus.publish(one.beat(sent))
                    sent += 1
                    await asyncio.sleep(0.001)
            await two.until(lambda: two.messages(one) == sent)
            assert one.bus.status().broker_refused == 0
        gc.collect()  # a task that died unseen complains when it is collected
        # A busy machine makes asyncio's debug mode complain of slow callbacks: not what is asked.
        complaints = [r for r in caplog.records if r.name == "asyncio" and "took" not in r.msg]
        assert complaints == []

    asyncio.run(scenario())


def test_more_clients_than_allowed_are_turned_away() -> None:
    async def scenario() -> None:
        broker = EmbeddedBroker("127.0.0.1", 0, Topics("test"), lambda _: None, lambda _: None)
        await broker.start()
        open_now = [
            await asyncio.open_connection("127.0.0.1", broker.port) for _ in range(CLIENTS_MAX + 5)
        ]
        async with asyncio.timeout(WAIT_S):
            for reader, _ in open_now[CLIENTS_MAX:]:
                with contextlib.suppress(ConnectionError):
                    assert await reader.read(1) == b""
        assert broker.clients <= CLIENTS_MAX
        await broker.stop()
        for _, writer in open_now:
            writer.transport.abort()

    asyncio.run(scenario())


def test_a_neighbour_that_publishes_rubbish_is_counted_and_nothing_grows() -> None:
    async def scenario() -> None:
        rng = Random(3)
        liar = EmbeddedBroker("127.0.0.1", 0, Topics("test"), lambda _: None, lambda _: None)
        await liar.start()
        async with Station(1, seeds=(("127.0.0.1", liar.port),)).on_air() as one:
            sender = "f" * 16
            topics = [
                f"coeld/1/test/all/{sender}",
                f"coeld/1/test/to/{one.node}/{sender}",
                f"coeld/1/test/will/{sender}",
                "coeld/1/test/all/nobody",
            ]
            await until_async(lambda: liar.clients and one.bus.status().links[0].up)
            before = rss_bytes()
            sent = 0
            for number in range(3000):
                size = MESSAGE_BYTES_MAX + 1 if number % 300 == 0 else rng.randrange(200)
                liar.publish(topics[number % 4], rng.randbytes(size))
                sent += 1
                if number % 100 == 0:  # no faster than it is read: who does not read is cut off
                    await until_async(lambda so_far=sent: arrived(one) >= so_far)
            await until_async(lambda: arrived(one) >= sent)
            link = one.bus.status().links[0]
            assert link.dropped >= 10
            assert sum(one.bus.status().malformed.values()) == link.messages
            assert one.heard == []
            assert rss_bytes() - before < GROWTH_BYTES_MAX
        await liar.stop()

    asyncio.run(scenario())


def test_a_broker_that_announces_a_huge_packet_is_cut_off_before_it_is_collected() -> None:
    async def scenario() -> None:
        connections = 0
        cut = asyncio.Event()

        async def lie(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal connections
            connections += 1
            await reader.read(1000)
            writer.write(packet(0x20, b"\0\0"))
            await reader.read(1000)
            writer.write(packet(0x90, b"\0\1\0\0\0"))
            writer.write(b"\x30\xff\xff\xff\x7f")
            with contextlib.suppress(ConnectionError):
                while True:
                    writer.write(bytes(1 << 16))
                    await writer.drain()
            writer.transport.abort()
            cut.set()

        liar = await asyncio.start_server(lie, "127.0.0.1", 0)
        before = rss_bytes()
        async with Station(1, seeds=(liar.sockets[0].getsockname(),)).on_air():
            async with asyncio.timeout(WAIT_S):
                await cut.wait()
            assert rss_bytes() - before < GROWTH_BYTES_MAX
        liar.close()

    asyncio.run(scenario())


def test_a_listener_that_does_not_read_is_cut_off() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            _reader, writer = await asyncio.open_connection("127.0.0.1", one.bus.port, limit=1000)
            writer.write(connect("lazy") + subscribe("coeld/1/test/all/+"))
            await until_async(lambda: one.bus.status().broker_clients == 1)
            broker = one.bus._broker
            async with asyncio.timeout(WAIT_S):
                while one.bus.status().broker_clients:
                    broker.publish("coeld/1/test/all/x", bytes(200_000))
                    await asyncio.sleep(0)
            writer.transport.abort()

    asyncio.run(scenario())


def test_two_names_of_one_neighbour_end_as_one_link() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one:
            port = one.bus.port
            async with Station(2).on_air() as two:
                two.bus.introduce(("localhost", port))
                two.bus.connect(one.node, "127.0.0.1", port)  # as it advertises itself
                assert len(two.bus.status().links) == 2
                async with asyncio.timeout(WAIT_S):
                    while len(two.bus.status().links) > 1:  # heartbeats tell whose a link is
                        one.bus.publish(one.beat())
                        await asyncio.sleep(0.02)
                assert two.bus.status().links[0].host == "127.0.0.1"

    asyncio.run(scenario())


def test_a_socket_that_is_closed_before_it_could_write_is_not_watched() -> None:
    async def scenario() -> list[object]:
        failures: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, what: failures.append(what))
        client = aiomqtt.Client("127.0.0.1")
        write_while_open(client)
        with socket.socket() as sock:
            client._client.on_socket_register_write(client._client, None, sock)
        await asyncio.sleep(0)
        return failures

    assert asyncio.run(scenario()) == []


def test_a_new_address_that_is_told_before_the_old_link_ends_is_followed() -> None:
    async def scenario() -> None:
        async with Station(1).on_air() as one, Station(2).on_air() as moved:
            async with Station(2, seeds=(("127.0.0.1", one.bus.port),)).on_air() as before:
                await linked(one, before)
                one.bus.connect(moved.node, "127.0.0.1", moved.bus.port)
            await linked(one, moved)

    asyncio.run(scenario())


def test_a_broker_stops_at_any_point_of_a_clients_handshake() -> None:
    async def scenario(steps: int) -> None:
        async with asyncio.timeout(WAIT_S), Station(1).on_air() as one:
            _reader, writer = await asyncio.open_connection("127.0.0.1", one.bus.port)
            await until_async(lambda: one.bus.status().broker_clients)
            writer.write(connect("late"))
            for _ in range(steps):
                await asyncio.sleep(0)
            await one.bus._broker.stop()
            writer.close()

    for steps in range(25):
        asyncio.run(scenario(steps))


def test_a_device_that_connects_during_the_start_is_heard() -> None:
    async def scenario() -> None:
        seed = Station(1)
        await seed.bus.start()
        async with Station(2, seeds=[("127.0.0.1", seed.bus.port)]).on_air() as early:
            await until_async(lambda: any(link.up for link in early.bus.status().links))
            async with asyncio.TaskGroup() as group:
                running = group.create_task(seed.bus.run())
                await linked(seed, early)
                running.cancel()
        assert seed.messages(early)

    asyncio.run(scenario())
