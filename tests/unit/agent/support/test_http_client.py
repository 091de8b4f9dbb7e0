"""Requests to other devices, through the real listener and TLS, on both event loops."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from random import Random

import pytest
import uvloop
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from coeld.agent.support import http_client
from coeld.agent.support.http_client import (
    BUFFER_BYTES,
    PROGRESS_BYTES,
    HttpConnection,
    HttpPeer,
    request,
)
from coeld.errors import FetchFailed
from coeld.trust.credentials import device_of
from coeld.trust.listener import SwarmListener
from lab.engines.trusted import member, swarm

DATA = Random(0).randbytes(3 * BUFFER_BYTES + 17)


async def prefix(asked: Request) -> Response:
    return Response(DATA[: asked.path_params["size"]])


async def slow(_: Request) -> Response:
    async def pieces() -> AsyncIterator[bytes]:
        for at in range(0, BUFFER_BYTES, 2 * PROGRESS_BYTES):
            yield DATA[at : at + 2 * PROGRESS_BYTES]
            await asyncio.sleep(http_client.IDLE_S / 5)

    return StreamingResponse(pieces(), headers={"Content-Length": str(BUFFER_BYTES)})


@contextlib.asynccontextmanager
async def serving(folder, received: list[bytes]) -> AsyncIterator[HttpPeer]:
    async def echo(asked: Request) -> Response:
        received.append(await asked.body())
        return Response(received[-1], 200 if received[-1] else 204)

    routes = [Route("/{size:int}", prefix), Route("/slow", slow), Route("/", echo, methods=["PUT"])]
    key = swarm()
    server, client = member(folder, key)[1], member(folder, key)[1]
    with contextlib.closing(SwarmListener("127.0.0.1", 0, server)) as listener:
        task = asyncio.create_task(listener.run(Starlette(routes=routes), asyncio.Protocol, None))
        try:
            yield HttpPeer("127.0.0.1", listener.port, lambda: client.http)
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_bodies_of_any_size_arrive_whole_in_pieces_of_any_size(run, tmp_path) -> None:
    async def main() -> None:
        rng = Random(1)
        async with serving(tmp_path, []) as peer:
            with contextlib.closing(HttpConnection(peer)) as connection:
                for size in (0, 1, 16_000, 16_384, BUFFER_BYTES, len(DATA), 5):
                    await connection.request(f"/{size}", size)
                    found = bytearray()
                    while piece := await connection.read(rng.choice((7, 20_000, BUFFER_BYTES))):
                        found += piece
                    assert found == DATA[:size], size
            assert await request(peer, "/", len(DATA), DATA) == DATA
            assert await request(peer, "/", 0, b"") == b""

    run(main())


def test_a_response_that_was_not_read_does_not_leak_into_the_next(tmp_path) -> None:
    async def main() -> None:
        async with serving(tmp_path, []) as peer:
            with contextlib.closing(HttpConnection(peer)) as connection:
                with pytest.raises(FetchFailed, match="more than 10 bytes"):
                    await connection.request("/11", 10)
                await connection.request("/5", 10)
                assert await connection.read() == DATA[:5]

    uvloop.run(main())


@pytest.mark.timing
def test_a_slow_body_may_take_longer_than_the_time_limit_while_it_progresses(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(http_client, "IDLE_S", 1.0)

    async def main() -> bytes:
        async with serving(tmp_path, []) as peer:
            return await request(peer, "/slow", BUFFER_BYTES)

    assert uvloop.run(main()) == DATA[:BUFFER_BYTES]


def test_nothing_is_sent_to_another_device_at_the_same_address(tmp_path) -> None:
    async def main() -> None:
        async with serving(tmp_path, received := []) as peer:
            other = replace(peer, owns=lambda certificate: device_of(certificate) == "another")
            with pytest.raises(OSError, match="another device"):
                await request(other, "/", 6, b"secret")
            await request(peer, "/", 6, b"public")
            assert received == [b"public"]

    uvloop.run(main())
