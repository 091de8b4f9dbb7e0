"""Weights between stores: from several holders, through every kind of fault, never a wrong byte."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing

import psutil
import pytest

from coeld.agent.api.server import sockets as api_serve
from coeld.agent.support import http_client
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.weights import exchange
from coeld.agent.weights.exchange import fetch, fetch_manifest
from coeld.agent.weights.rate import Rate
from coeld.errors import FetchFailed
from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from lab.waiting import WAIT_S, until_async
from tests.harness.weight_sync import complete, holding, right

NO_LIMIT = Rate(0)


@asynccontextmanager
async def misbehaving(
    how: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
) -> AsyncIterator[HttpPeer]:
    """A server that does with every connection what it is told."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await how(reader, writer)
        except (OSError, EOFError):
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    try:
        yield HttpPeer(*server.sockets[0].getsockname())
    finally:
        server.close()


@pytest.fixture
def impatient(monkeypatch) -> None:
    """Only for holders that stall: on a busy machine, a good one may pause as long."""
    monkeypatch.setattr(http_client, "IDLE_S", 0.3)


@pytest.fixture
def empty(tmp_path) -> Store:
    return Store(tmp_path / "empty")


def fetched_bytes(store: Store, refs, source: Store) -> int:
    """Fetch from one good holder, and return how much it has sent."""

    async def main() -> int:
        async with holding(source) as (holder, server):
            await fetch(store, refs, [holder], NO_LIMIT)
            return server.rate.taken_bytes

    return asyncio.run(main())


def test_a_whole_model_comes_from_two_holders(tiny_store, tiny, empty) -> None:
    async def main() -> list[int]:
        async with holding(tiny_store) as (a, first), holding(tiny_store) as (b, second):
            manifest = await fetch_manifest(tiny.hash, [a, b], "", parse_manifest)
            assert json.loads(manifest.to_json()) == json.loads(tiny.to_json())
            await fetch(empty, manifest.blobs(), [a, b], NO_LIMIT)
            empty.save(manifest)
            return [first.rate.taken_bytes, second.rate.taken_bytes]

    sent = asyncio.run(main())
    assert complete(empty, tiny)
    assert empty.manifest("tiny").hash == tiny.hash
    assert min(sent) > 0
    assert sum(sent) == sum(ref.bytes for ref in tiny.blobs())


def test_only_what_is_wanted_and_missing_is_fetched(tiny_store, tiny, empty) -> None:
    sizes = {ref.sha256: ref.bytes for ref in tiny.experts[0]}
    assert fetched_bytes(empty, tiny.experts[0], tiny_store) == sum(sizes.values())
    assert fetched_bytes(empty, tiny.experts[0], tiny_store) == 0
    assert not empty.has(tiny.experts[1][0])


def test_a_connection_that_breaks_in_the_middle_is_continued_elsewhere(
    tiny_store, tiny, empty
) -> None:
    """The first holder sends a third of each blob and hangs up."""
    asked = []

    async def third(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = (await reader.readuntil(b"\r\n\r\n")).decode()
        sha256 = request.split()[1].rpartition("/")[2]
        start = start_of(request)
        data = (tiny_store.root / "blobs" / sha256).read_bytes()[start:]
        asked.append(start)
        writer.write(status_line(start) + b"Content-Length: %d\r\n\r\n" % len(data))
        writer.write(data[: len(data) // 3 + 1])
        await writer.drain()

    async def main() -> tuple[int, int]:
        incoming = Rate(0)
        async with misbehaving(third) as bad, holding(tiny_store) as (good, server):
            await fetch(empty, tiny.blobs(), [bad, good], incoming)
            return incoming.taken_bytes, server.rate.taken_bytes

    got, sent = asyncio.run(main())
    assert complete(empty, tiny)
    assert asked
    assert got == sum(ref.bytes for ref in tiny.blobs())  # nothing came twice
    assert sent < got


def start_of(request: str) -> int:
    return int(request.partition("bytes=")[2].partition("-")[0] or 0)


def status_line(start: int) -> bytes:
    return b"HTTP/1.1 %d x\r\n" % (206 if start else 200)


async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()


async def rubbish(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"\xff\x00SSH-2.0\r\n" * 100)
    await writer.drain()


async def lying(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """The right size and wrong bytes."""
    while request := (await reader.readuntil(b"\r\n\r\n")).decode():
        size = SIZES.get(request.split()[1].rpartition("/")[2], 3)
        start = start_of(request)
        body = b"\x01" * (size - start)
        writer.write(status_line(start) + b"Content-Length: %d\r\n\r\n" % len(body) + body)
        await writer.drain()


async def endless(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.write(status_line(0) + b"Transfer-Encoding: chunked\r\n\r\n")
    while True:
        writer.write(b"10000\r\n" + bytes(65536) + b"\r\n")
        await writer.drain()


async def dripping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Never silent for long, and never done."""
    request = (await reader.readuntil(b"\r\n\r\n")).decode()
    writer.write(status_line(start_of(request)) + b"Content-Length: 100000\r\n\r\n")
    while True:
        writer.write(b"\0")
        await writer.drain()
        await asyncio.sleep(0.05)


async def refusing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 404 x\r\nContent-Length: 0\r\n\r\n")


SIZES: dict[str, int] = {}
BAD = [silent, rubbish, lying, endless, dripping, refusing]


def test_wrong_beginnings_of_many_blobs_are_not_held_against_who_continues_them(
    tiny_store, tiny, empty
) -> None:
    with empty.lock():
        for ref in tiny.blobs():
            (empty.partial / f"{ref.sha256}.part").write_bytes(bytes(ref.bytes // 2))
    fetched_bytes(empty, tiny.blobs(), tiny_store)
    empty.verify(tiny.blobs())


@pytest.mark.parametrize("how", BAD)
@pytest.mark.usefixtures("impatient")
@pytest.mark.timing
def test_a_bad_holder_beside_a_good_one_does_no_harm(how, tiny_store, tiny, empty) -> None:
    SIZES.update({ref.sha256: ref.bytes for ref in tiny.blobs()})

    async def main() -> None:
        async with misbehaving(how) as bad, holding(tiny_store) as (good, _server):
            assert (
                await fetch_manifest(tiny.hash, [bad, good], "", parse_manifest)
            ).hash == tiny.hash
            await fetch(empty, tiny.blobs(), [bad, good], NO_LIMIT)

    asyncio.run(main())
    assert complete(empty, tiny)


@pytest.mark.parametrize("how", BAD)
@pytest.mark.usefixtures("impatient")
def test_a_bad_holder_alone_gives_a_typed_error_and_nothing_wrong(how, tiny, empty) -> None:
    SIZES.update({ref.sha256: ref.bytes for ref in tiny.blobs()})
    wanted = list(tiny.experts[0][:2])

    async def main() -> None:
        async with misbehaving(how) as bad:
            with pytest.raises(FetchFailed, match="no device sent"):
                await fetch_manifest(tiny.hash, [bad], "", parse_manifest)
            with pytest.raises(FetchFailed, match=r"could not be fetched \("):
                await fetch(empty, wanted, [bad], NO_LIMIT)

    asyncio.run(main())
    assert not any(empty.has(ref) for ref in wanted)


@pytest.mark.parametrize("host", ["a..b", "x" * 64])
def test_a_host_that_no_name_service_would_take_is_passed_over(host, tiny_store, tiny) -> None:
    async def main() -> None:
        async with holding(tiny_store) as (holder, _server):
            found = await fetch_manifest(tiny.hash, [HttpPeer(host, 9), holder], "", parse_manifest)
            assert found.hash == tiny.hash

    asyncio.run(main())


def test_strangers_who_say_nothing_do_not_keep_others_out(tiny_store, tiny, monkeypatch) -> None:
    monkeypatch.setattr(api_serve, "connections_max", lambda: 3)
    monkeypatch.setattr(api_serve, "REQUEST_S", 0.2)

    async def main() -> None:
        async with holding(tiny_store) as (holder, _server):
            opened = [await asyncio.open_connection(holder.host, holder.port) for _ in range(3)]
            opened[0][1].write(b"GET / HT")
            assert (await fetch_manifest(tiny.hash, [holder], "", parse_manifest)).hash == tiny.hash
            for reader, writer in opened:
                assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
                writer.close()

    asyncio.run(main())


def test_nobody_to_ask_is_an_error_and_what_came_is_kept(tiny_store, tiny, empty) -> None:
    with pytest.raises(FetchFailed, match="no device is known"):
        asyncio.run(fetch(empty, tiny.blobs(), [], NO_LIMIT))
    ref = tiny.experts[0][0]
    whole = tiny_store.blob_path(ref).read_bytes()
    (empty.partial / f"{ref.sha256}.part").write_bytes(whole[:100])
    assert fetched_bytes(empty, [ref], tiny_store) == len(whole) - 100


@pytest.mark.parametrize("left", [b"", b"\x01" * 50, None], ids=["nothing", "wrong", "too long"])
def test_what_lies_in_partial_is_not_believed(left, tiny_store, tiny, empty) -> None:
    """Nothing, wrong bytes at the beginning, or more than the blob has."""
    ref = tiny.experts[0][0]
    with empty.lock():
        pass
    path = empty.partial / f"{ref.sha256}.part"
    path.write_bytes(left if left is not None else bytes(ref.bytes + 10))

    async def main() -> None:
        async with holding(tiny_store) as (a, _), holding(tiny_store) as (b, _):
            await fetch(empty, [ref], [a, b], NO_LIMIT)

    asyncio.run(main())
    assert right(empty, [ref])


def test_names_that_are_no_blobs_are_not_served(tiny_store, tiny) -> None:
    async def status(holder: HttpPeer, target: str, more: str = "") -> int:
        reader, writer = await asyncio.open_connection(holder.host, holder.port)
        writer.write(f"GET {target} HTTP/1.1\r\nHost: x\r\n{more}\r\n".encode())
        line = await reader.readline()
        writer.close()
        return int(line.split()[1])

    async def main() -> None:
        async with holding(tiny_store) as (holder, _server):
            name = tiny.experts[0][0].sha256
            assert await status(holder, f"/blobs/{name}") == 200
            assert await status(holder, f"/blobs/{name}", "Range: bytes=5-\r\n") == 206
            assert await status(holder, f"/blobs/{name}", "Range: bytes=99999999-\r\n") == 416
            for target in (
                "/blobs/..%2Fmodels%2Ftiny.json",
                "/blobs/" + "0" * 64,
                "/",
                "/manifests/x",
            ):
                assert await status(holder, target) == 404

    asyncio.run(main())


def test_a_rate_is_kept_by_all_transfers_together() -> None:
    async def main() -> float:
        rate, clock = Rate(1e6), asyncio.get_running_loop().time
        started = clock()
        async with asyncio.TaskGroup() as group:
            for number in range(4):
                group.create_task(take(rate, 50_000), name=f"taker {number}")
        return clock() - started

    async def take(rate: Rate, size: int) -> None:
        for _ in range(5):
            await rate.take(size // 5)

    assert asyncio.run(main()) >= 0.19 - 0.05  # the last piece may leave at once


def test_connections_are_reused_also_after_a_404(
    tiny_store, tiny, empty, tmp_path, monkeypatch
) -> None:
    connections, connect = [], exchange.HttpConnection._connect

    def counted(connection, address):
        connections.append(address)
        return connect(connection, address)

    monkeypatch.setattr(exchange.HttpConnection, "_connect", counted)

    async def main() -> None:
        async with holding(Store(tmp_path / "new")) as (new, _), holding(tiny_store) as (full, _):
            with pytest.raises(FetchFailed, match="404"):
                await fetch(empty, tiny.blobs(), [new], NO_LIMIT)
            await fetch(empty, tiny.blobs(), [full], NO_LIMIT)

    asyncio.run(main())
    assert complete(empty, tiny)
    assert len(connections) == 2 * exchange.STREAMS < len(tiny.blobs())


def test_a_holder_may_close_the_connection_after_each_blob(tiny_store, tiny, empty) -> None:
    async def once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        target = (await reader.readuntil(b"\r\n\r\n")).decode().split()[1]
        data = (tiny_store.root / target[1:]).read_bytes()
        writer.write(status_line(0) + b"Content-Length: %d\r\n\r\n" % len(data) + data)

    async def main() -> None:
        async with misbehaving(once) as holder:
            await fetch(empty, tiny.blobs(), [holder], NO_LIMIT)

    asyncio.run(main())
    assert complete(empty, tiny)


def test_the_only_holder_is_found_among_many_empty_devices(tiny_store, tiny, empty) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            others = [await stack.enter_async_context(misbehaving(refusing)) for _ in range(15)]
            full, _ = await stack.enter_async_context(holding(tiny_store))
            await fetch(empty, [tiny.head], [*others, full], NO_LIMIT)

    asyncio.run(main())
    assert right(empty, [tiny.head])


def test_an_empty_device_is_not_asked_for_every_blob(tiny_store, tiny, empty) -> None:
    asked = []

    async def lacking(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            asked.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")

    async def main() -> None:
        async with holding(tiny_store) as (holder, _server), misbehaving(lacking) as new:
            await fetch(empty, tiny.blobs(), [new, holder], NO_LIMIT)

    asyncio.run(main())
    assert complete(empty, tiny)
    assert len(asked) <= 2 * exchange.STREAMS < len(tiny.blobs())


def test_a_blob_is_not_read_on_for_a_caller_that_has_hung_up(empty) -> None:
    with empty.lock():
        ref = empty.put(bytes(64 << 20))

    def is_open() -> bool:
        return any(ref.sha256 in file.path for file in psutil.Process().open_files())

    async def main() -> int:
        async with holding(empty) as (holder, server):
            with closing(http_client.HttpConnection(holder)) as connection:
                await connection.request(f"/blobs/{ref.sha256}", ref.bytes)
                await connection.read(1)
                assert is_open()
            await until_async(lambda: not is_open())
            return server.rate.taken_bytes

    assert asyncio.run(main()) < ref.bytes / 2
