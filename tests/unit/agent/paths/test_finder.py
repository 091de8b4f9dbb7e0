"""Path finders with real sockets and certificates, on the addresses of the loopback adapter."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest
import uvloop
from msgspec import to_builtins
from starlette.applications import Starlette

from coeld.agent.paths import peer, probes
from coeld.agent.paths.candidates import PathCandidate
from coeld.agent.paths.choice import BURSTS
from coeld.agent.paths.finder import PathFinder
from coeld.agent.paths.greetings import Greeting
from coeld.diagnosis.checks import network
from coeld.host.address import AdapterKind
from coeld.host.async_tcp import connect
from coeld.trust.listener import SwarmListener
from coeld.wire.records import DeviceRecord
from lab.engines.trusted import member, swarm
from lab.waiting import until_async
from tests.harness.swarm_status import typed


class Member:
    """A device that listens on some of 127.0.0.x, each with a port of its own."""

    def __init__(self, folder, key, name: str, *hosts: str) -> None:
        identity, credentials = member(folder, key)
        self.node, self.listeners = (
            identity.node,
            [SwarmListener(host, 0, credentials) for host in hosts],
        )
        self.addresses = [
            (host, listener.port) for host, listener in zip(hosts, self.listeners, strict=True)
        ]
        self.announced, self.tasks = list(self.addresses), []
        self.finder = PathFinder(
            self.node,
            credentials,
            lambda: (),
            lambda: Greeting(name, tuple(self.announced)),
            lambda _node, _reconnect: None,
        )

    async def unplug(self, index: int) -> None:
        self.tasks[index].cancel()
        await asyncio.wait([self.tasks[index]])
        self.listeners[index].close()

    def path_to(self, other: "Member") -> dict:
        return next((to_builtins(p) for p in self.finder.status() if p.node == other.node), {})

    def advice(self) -> list[str]:
        found = network(typed({"network": {"paths": to_builtins(self.finder.status())}}))
        return [f"{check.found}. {check.advice}" for check in found]


@contextlib.asynccontextmanager
async def running(*members: Member) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        for each in members:
            protocols = Starlette(), asyncio.Protocol, None, each.finder.protocol
            each.tasks = [
                group.create_task(listener.run(*protocols)) for listener in each.listeners
            ]
            each.tasks.append(group.create_task(each.finder.run()))
        await asyncio.sleep(0)
        yield
        for each in members:
            for task in each.tasks:
                task.cancel()
    for each in members:
        for listener in each.listeners:
            listener.close()


@pytest.fixture
def make(tmp_path):
    key = swarm()
    return lambda name, *hosts, key=key: Member(tmp_path, key, name, *hosts)


def test_one_hint_connects_both_ways_and_a_dead_path_is_replaced(make) -> None:
    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.2", "127.0.0.3")
        async with running(a, b):
            a.finder.hint(b.node, b.addresses[0])
            await until_async(lambda: a.path_to(b).get("reaches_us") and b.path_to(a))
            await until_async(lambda: all(p.works for p in a.finder._peers[b.node]._paths))
            used, epoch = a.finder.table()[b.node].address, b.finder.table()[a.node].epoch
            await b.unplug(b.addresses.index(used))
            a.finder.doubt(b.node)
            await until_async(lambda: a.finder.table()[b.node].address != used)
            await until_async(lambda: b.finder.table()[a.node].epoch > epoch)  # it is told
            assert (a.path_to(b)["changes"], b.path_to(a)["changes"]) == (1, 0)
            assert a.advice() == b.advice() == []

    uvloop.run(main())


def test_the_certificate_says_who_answers_and_doctor_lists_what_was_tried(make) -> None:
    async def main() -> None:
        a, b, c = (make(name, "127.0.0.1") for name in "abc")
        stranger = make("stranger", "127.0.0.1", key=swarm())
        async with running(a, b, c, stranger):
            await b.unplug(0)
            for other in (a, b, c):
                a.finder.hint(b.node, other.addresses[0])
            a.finder.hint(stranger.node, stranger.addresses[0])
            await until_async(lambda: len(a.advice()) == 2)
            (text,) = [each for each in a.advice() if each.startswith(b.node)]
            assert text.count("another device answers there") == 2
            assert f"127.0.0.1:{b.addresses[0][1]} by lo: connection refused" in text
            assert "Start coeld there" in text
            assert any("It has another key" in each for each in a.advice())
            assert a.finder.table()[b.node].address is None
            record = DeviceRecord(b.node, 1, 1, addresses=tuple(b.addresses))
            a.finder.observe([record])
            a.finder.key_changed()
            a.finder.observe([record])  # gossip still has the removed device
            assert a.finder.table() == {}

    uvloop.run(main())


def test_both_ends_of_a_path_that_works_one_way_name_the_firewall(make, monkeypatch) -> None:
    monkeypatch.setattr(peer, "ONE_WAY_S", 0.0)

    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.1")
        async with running(a, b):
            await a.unplug(0)
            a.finder.hint(b.node, b.addresses[0])
            await until_async(lambda: a.advice() and b.advice())
            assert a.advice()[0].startswith("b answers, but cannot reach this device. Let this")
            assert b.advice()[0].startswith("a cannot be reached (127.0.0.1:")
            assert "announce the outside address" in b.advice()[0]

    uvloop.run(main())


def test_a_device_learns_that_another_has_lost_its_path_and_found_it_again(
    make, monkeypatch
) -> None:
    """`a` hears of the broken connection before `b` has tested its path."""
    monkeypatch.setattr(peer, "ONE_WAY_S", 0.3)

    async def main() -> None:
        a, b = make("a", "127.0.0.1", "127.0.0.2"), make("b", "127.0.0.1")
        a.announced = a.addresses[:1]
        async with running(a, b):
            a.finder.hint(b.node, b.addresses[0])
            await until_async(lambda: a.path_to(b).get("reaches_us") and b.path_to(a))
            await a.unplug(0)
            greeted_at = (path := a.finder._peers[b.node]).mentioned_at
            a.finder.doubt(b.node, verify=True)
            await until_async(lambda: path.mentioned_at > greeted_at)
            b.finder.doubt(a.node)
            await until_async(a.advice)
            assert a.advice()[0].startswith("b answers, but cannot reach this device")
            b.finder.hint(a.node, a.addresses[1])
            await until_async(lambda: a.path_to(b)["reaches_us"])

    uvloop.run(main())


def test_a_device_that_has_greeted_before_a_change_of_key_still_reaches_this_one(
    make, monkeypatch
) -> None:
    """In a merge of swarms, `a` drops `b`. `b` keeps its path to `a`, and does not greet again."""
    monkeypatch.setattr(peer, "ONE_WAY_S", 0.0)

    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.1")
        async with running(a, b):
            b.finder.hint(a.node, a.addresses[0])
            await until_async(lambda: b.path_to(a).get("reaches_us") and a.path_to(b))
            a.finder.key_changed()
            a.finder.hint(b.node, b.addresses[0])
            await until_async(lambda: a.path_to(b).get("address"))
            assert a.path_to(b)["reaches_us"]

    uvloop.run(main())


def test_a_device_behind_a_router_is_tried_where_its_connections_come_from(make) -> None:
    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.1")
        b.announced = [("127.0.0.9", b.addresses[0][1])]
        async with running(a, b):
            b.finder.hint(a.node, a.addresses[0])
            await until_async(lambda: a.path_to(b).get("address"))

    uvloop.run(main())


def test_a_host_name_is_resolved(make) -> None:
    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.1")
        b.announced = [("localhost", b.addresses[0][1])]
        async with running(a, b):
            a.finder.hint(b.node, b.announced[0])
            await until_async(lambda: a.path_to(b).get("address"))

    uvloop.run(main())


def test_a_burst_is_taken_whole_and_nonsense_ends_a_greeting(make) -> None:
    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.1")
        async with running(a, b):
            with await connect(b.addresses[0]) as sock:
                assert await probes.transfer_s(sock) <= probes.BURST_S
                sock.shutdown(socket.SHUT_WR)
                assert await asyncio.get_running_loop().sock_recv(sock, 1) == b""  # not a reset
            tls = a.finder._credentials.path_probe
            reader, writer = await asyncio.open_connection(*b.addresses[0], ssl=tls)
            writer.write(b'{"addresses": [["no host!", 1]]}\n')
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            writer.transport.abort()
            assert b.finder.table() == {}

    uvloop.run(main())


def test_a_cable_whose_first_bursts_met_a_queue_is_measured_again(make) -> None:
    async def main() -> None:
        a, b = make("a", "127.0.0.1"), make("b", "127.0.0.2", "127.0.0.3")
        ways = ("eth0", AdapterKind.CABLE), ("wlan0", AdapterKind.WIFI)
        a.finder._candidates = lambda to: [PathCandidate(to, *ways[b.addresses.index(to)])]
        async with running(a, b):
            a.finder.hint(b.node, b.addresses[0])
            paths = a.finder._peers[b.node]
            await until_async(lambda: sum(path.measured for path in paths._paths) == 2)
            cable, wifi = paths._paths
            cable.remote_kind = wifi.remote_kind = AdapterKind.CABLE
            cable.transfers_s, paths.current = [probes.BURST_S] * BURSTS, wifi

            def has_returned() -> bool:
                paths._wake(paths._probers[cable.candidate])
                return paths.current is cable

            await until_async(has_returned)

    uvloop.run(main())
