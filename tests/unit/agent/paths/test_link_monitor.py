"""Links on the loopback adapter, to the real listeners of swarms with and without a key."""

import asyncio
import contextlib
import socket

import pytest
import uvloop
from starlette.applications import Starlette
from starlette.routing import Route

from coeld.agent.api.server import sockets
from coeld.agent.joining.endpoint import HTTP_BURST, discard_burst
from coeld.agent.paths import link_monitor, links
from coeld.agent.paths.links import RECENT, SURE
from coeld.host.tcp import open_listener
from coeld.trust import BURST
from coeld.trust.listener import SwarmListener
from coeld.wire.records import LINKS_MAX
from lab.engines.trusted import member, swarm
from lab.waiting import until_async
from tests.harness.links import monitoring, record

HOST = "127.0.0.1"


@contextlib.asynccontextmanager
async def listening(folder, header: bytes = BURST):
    if header == BURST:
        listener = SwarmListener(HOST, 0, member(folder, swarm())[1])
        port, serving = listener.port, listener.run(Starlette(), asyncio.Protocol, None)
    else:
        listener = open_listener(HOST, 0)
        app = Starlette(routes=[Route("/burst", discard_burst, methods=["PUT"])])
        port, serving = listener.getsockname()[1], sockets.serve(app, [listener])
    with contextlib.closing(listener):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(serving)
            yield HOST, port
            task.cancel()


@pytest.mark.parametrize("header", [BURST, HTTP_BURST], ids=["key", "no key"])
def test_living_peers_of_the_same_model_are_measured_at_once(
    tmp_path, header, monkeypatch, caplog
) -> None:
    for module in (links, link_monitor):
        monkeypatch.setattr(module, "UNSETTLED_S", 3600)

    async def main() -> None:
        async with listening(tmp_path, header) as there, monitoring(header) as (monitor, report):
            peer, dead = record(1, there), record(2, closed.getsockname())
            monitor.observe((record(0), peer, dead, record(3, there, model="77" * 32)))
            (link,) = await report()
            assert (link.node, link.mb_per_s > 0) == (peer.origin, True)
            monitor.path_changed(peer.origin)
            assert [len(await report()), len(await report())] == [0, 1]
            monitor.observe((record(0),))
            assert await report() == ()

    with socket.socket() as closed:
        closed.bind((HOST, 0))
        uvloop.run(main())
    assert not caplog.records


@pytest.mark.parametrize("here", [False, True])
def test_a_known_link_is_not_probed_while_either_end_loads(tmp_path, here, monkeypatch) -> None:
    monkeypatch.setattr(links, "UNSETTLED_S", 0)

    async def main() -> None:
        async with listening(tmp_path) as there, monitoring() as (monitor, report):
            ends = record(0, claimed=int(here)), record(1, there, claimed=int(not here))
            monitor.observe(ends)
            await report()
            monitor.observe((*ends, record(2, there)))
            assert len(await report()) == 2
            samples = monitor._links[ends[1].origin].meter._rtts_us
            assert len(samples) == SURE
            monitor.observe((record(0), record(1, there, claimed=1, serving=b"\x04")))
            await until_async(lambda: len(samples) >= RECENT)

    uvloop.run(main())


def test_no_more_links_are_measured_than_a_record_holds(tmp_path) -> None:
    async def main() -> None:
        async with listening(tmp_path) as there, monitoring() as (monitor, report):
            monitor.observe(tuple(record(number, there) for number in range(LINKS_MAX + 3)))
            assert len(await report()) == LINKS_MAX

    uvloop.run(main())
