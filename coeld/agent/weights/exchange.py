"""Serves the blobs that this device has, and fetches those that it needs from its peers.

It uses HTTP/1.1, which has range requests and works with curl: `GET /blobs/<sha256>` with an
optional `Range: bytes=N-`, `GET /manifests/<model hash>?name=<name>`, and likewise `GET /files/`
for the blobs that a store has of a model (`copies.py`). Transfers have their own connections, so
that a long one never delays activations. Under a rate limit (`rate.py`) a blob is sent in small
pieces, so that it does not fill the link's queues.

A fetch asks all holders at once, over a few persistent connections each. What has arrived is in the
store's `partial/<sha256>.part` and is continued by whoever comes next: after a lost connection,
from another holder, or by the next run. A blob gets its name in the store only after its sha256 was
checked; a holder whose bytes were wrong is not asked for that blob again. Answers longer than the
manifest says are refused, and so are holders that are too slow.
"""

import asyncio
import contextlib
import fcntl
import os
import random
import re
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Generator,
    Iterable,
    Iterator,
    Sequence,
)
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from coeld.agent.support.http_client import HttpConnection, HttpPeer, request
from coeld.agent.weights import copies
from coeld.agent.weights.rate import Rate
from coeld.errors import BadModelFile, DiskFull, FetchFailed, ModelError, UnknownModel
from coeld.host.disk_threads import entered, finish_in_thread
from coeld.ids import ModelHash
from coeld.state_files import FILE_BYTES_MAX
from coeld.store.checksums import ChecksumWriter
from coeld.store.damage import AnyManifest
from coeld.store.encoders import Encoders
from coeld.store.shape import BlobRef
from coeld.store.store import Store, disk_errors

PIECE_BYTES: Final = 64 << 10
"""This much is sent at once under a rate limit: 0.5 ms of a gigabit, 2 ms of fast Wi-Fi."""
WINDOW_BYTES: Final = 256 << 10
"""This much is received at once under a rate limit, which bounds the sender's bursts."""
CHUNK_BYTES: Final = 1 << 20
"""This much is read from or written to disk at once, in a thread."""
STREAMS: Final = 3
"""Several connections per holder keep the link busy while a finished blob is hashed and synced."""
STREAMS_MAX: Final = 12
"""This limit on all connections bounds buffer memory; but every holder gets one."""
CROWD_HOLDERS: Final = 9
"""From so many holders on, blobs are fetched in random order, and also from some holders that are
still fetching. Otherwise the device that has imported a model would send all of it to each."""
MISS_PAUSES: Final = 10
"""Such a holder is asked again after so many times PAUSE_S: each miss costs a new connection."""
ATTEMPTS_MAX: Final = 5
"""A fetch gives up after this many rounds in which a connection has failed. Their time limits
add up to DISK_STALL_S, so a holder whose disk stalls is waited for, unless others can send."""
READERS_MAX: Final = 8
"""The server has this many threads. During a stall, each repeated request would take one more."""
PAUSE_S: Final = 0.1
"""The pause between rounds doubles with every failure."""
NAME: Final = re.compile(r"[0-9a-f]{64}")
RANGE: Final = re.compile(r"bytes=(\d{1,15})-")
T = TypeVar("T")
M = TypeVar("M", bound=AnyManifest)


class BlobServer:
    """Serves the blobs and manifests of a store as an ASGI application."""

    def __init__(self, store: Store, rate: Rate) -> None:
        self._store, self.rate = store, rate
        self._readers = asyncio.Semaphore(READERS_MAX)
        self.app = Starlette(
            routes=[
                Route("/blobs/{name}", self._blob, methods=["GET"]),
                Route("/manifests/{name}", self._manifest, methods=["GET"]),
                Route(f"{copies.PATH}/{{name}}", self._files, methods=["GET"]),
            ]
        )

    async def _manifest(self, request: Request) -> Response:
        wanted = ModelHash(request.path_params["name"])
        name = request.query_params.get("name", "")
        async with self._readers:
            return await asyncio.to_thread(self._read_manifest, wanted, name)

    def _read_manifest(self, wanted: ModelHash, preferred: str) -> Response:
        """Prefer the name that was asked for, since one model may be installed under several."""
        with contextlib.suppress(ModelError):
            if (encoder := Encoders(self._store).manifest(preferred)).hash == wanted:
                return Response(encoder.to_json(), media_type="application/json")
        for name in sorted(self._store.names(), key=lambda name: name != preferred):
            with contextlib.suppress(BadModelFile, UnknownModel):
                manifest = self._store.version(name, wanted)
                return Response(manifest.to_json(), media_type="application/json")
        return PlainTextResponse("no such model here", 404)

    async def _files(self, request: Request) -> Response:
        wanted = ModelHash(request.path_params["name"])
        name = request.query_params.get("name", "")
        with contextlib.suppress(ModelError, OSError):
            async with self._readers:
                found = await asyncio.to_thread(copies.inventory, self._store.view(), name, wanted)
            return Response(msgspec.json.encode(found), media_type="application/json")
        return PlainTextResponse("no such model here", 404)

    async def _blob(self, request: Request) -> Response:
        name = request.path_params["name"]
        if not NAME.fullmatch(name):
            return PlainTextResponse("not the name of a blob", 404)
        try:
            async with self._readers:
                path, size = await asyncio.to_thread(self._find_blob, name)
        except OSError:
            return PlainTextResponse("no such blob here", 404)
        asked = RANGE.fullmatch(request.headers.get("range", ""))
        start = int(asked[1]) if asked else 0
        if start > size:
            return PlainTextResponse("beyond the end of the blob", 416)
        headers = {"Content-Length": str(size - start)}
        if asked:
            headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
        pieces = self._pieces(request, path, range(start, size))
        return _BlobResponse(pieces, 206 if asked else 200, headers, "application/octet-stream")

    def _find_blob(self, name: str) -> tuple[Path, int]:
        """Return its path and its size. Raises OSError."""
        path = self._store.blob_path(BlobRef(name, 0, {}))
        if not path.exists():
            path = Encoders(self._store).find_file(name) or path
        return path, path.stat().st_size

    async def _pieces(self, request: Request, path: Path, rest: range) -> AsyncIterator[bytes]:
        """Yield the rest of a blob, until the caller hangs up."""
        chunks, is_read = _chunks(path, rest), False
        try:
            for offset in rest[::CHUNK_BYTES]:
                if offset > rest.start and await request.is_disconnected():
                    return
                async with self._readers:
                    chunk = await finish_in_thread(chunks.__next__)
                step = PIECE_BYTES if self.rate.bytes_per_s else CHUNK_BYTES
                for at in range(0, len(chunk), step):
                    piece = chunk[at : at + step]
                    await self.rate.take(len(piece))
                    yield piece
            is_read = True
        finally:
            if not is_read:
                await finish_in_thread(chunks.close)


class _BlobResponse(StreamingResponse):
    """Omits the task group that watches for a disconnect, which costs a tenth of a sender's CPU
    time."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self.stream_response(send)


def lacking(store: Store, refs: Iterable[BlobRef], deleting: Container[str] = ()) -> list[BlobRef]:
    """Return the blobs that the store lacks or is deleting, each once. Call it in a thread."""
    return [*{r.sha256: r for r in refs if r.sha256 in deleting or not store.has(r)}.values()]


async def fetch_manifest(
    model: str, holders: Sequence[HttpPeer], name: str, parse: Callable[[bytes], M]
) -> M:
    """Return the manifest with that hash from the first holder that has it. Raises FetchFailed."""
    reasons = []
    for holder in holders:
        try:
            text = await request(holder, f"/manifests/{model}?name={name}", FILE_BYTES_MAX)
            manifest = await asyncio.to_thread(parse, text)
            if manifest.hash == model:
                return manifest
            reasons.append(f"{holder}: it sent another model")
        except (OSError, ModelError) as exc:
            reasons.append(f"{holder}: {str(exc) or type(exc).__name__}")
    raise FetchFailed(f"no device sent the manifest of model {model}: {'; '.join(reasons)}")


async def fetch(
    store: Store,
    refs: Iterable[BlobRef],
    holders: Iterable[HttpPeer],
    rate: Rate,
    preempted: Callable[[], bool] = lambda: False,
) -> None:
    """Bring blobs into the store, from all holders at once; those that are here are skipped.
    Once `preempted` is true, the blobs in flight are finished and the others are left out.

    Raises FetchFailed when some blob cannot be had from anybody (what has arrived is kept, and
    continued by the next call); DiskFull.
    """
    wanted = await asyncio.to_thread(lacking, store, refs)
    await asyncio.to_thread(store.create)
    work = _FetchQueue(store, rate, [*wanted], preempted)
    holders = [*dict.fromkeys(holders)]
    if len(holders) >= CROWD_HOLDERS:
        random.shuffle(work.waiting)
        work.partners = {*random.sample(holders, min(len(holders), STREAMS_MAX))}
    full = None
    try:
        await work.run(holders)
    except* DiskFull as group:
        full = group.exceptions[0]
    if full:
        raise full  # within `except*`, Debian 12's Python 3.11.2 would wrap it in a group
    missing = await asyncio.to_thread(lacking, store, wanted)
    if missing and not work.was_preempted:
        reasons = "; ".join(work.reasons.values()) or "no device is known that has them"
        raise FetchFailed(
            f"{len(missing)} of {len(wanted)} blobs could not be fetched ({reasons}), such as "
            f"{store.blob_path(missing[0])}. What has arrived is kept; it is tried again when a "
            "device that has them is there. If there is none any more, repair the model: run its "
            "`coeld model add` again."
        )


@dataclass(slots=True)
class _FetchQueue:
    """Holds what a fetch still has to do, for its workers: one for each connection."""

    store: Store
    rate: Rate
    waiting: list[BlobRef]
    preempted: Callable[[], bool]
    refused: set[tuple[HttpPeer, str]] = field(default_factory=set)
    """Records which holder lacks which blob."""
    reasons: dict[HttpPeer, str] = field(default_factory=dict)
    was_preempted: bool = False
    partners: set[HttpPeer] = field(default_factory=set)
    """These holders are asked again while blobs arrive, even if they have lacked some."""
    in_flight: int = 0
    arrived: int = 0

    async def run(self, holders: Sequence[HttpPeer]) -> None:
        """Fetch until no holder is left to ask, or connections have failed in ATTEMPTS_MAX
        rounds."""
        failures = 0
        first_round = True
        while failures < ATTEMPTS_MAX:
            candidates = [holder for holder in holders if self.next_for(holder)]
            if not candidates:
                return
            # A holder that has failed gets only what the others leave.
            candidates.sort(key=lambda holder: holder in self.reasons)
            await asyncio.sleep(PAUSE_S * 2**failures if failures else 0)
            streams_each = max(1, min(STREAMS, STREAMS_MAX // len(candidates)))
            on_trial = first_round and len(candidates) > 1
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(self._fetch_from(holder, on_trial), name="fetch")
                    for holder in candidates * streams_each
                ]
            if not all(task.result() for task in tasks):
                failures += 1
            first_round = False

    def next_for(self, holder: HttpPeer) -> BlobRef | None:
        """Return a blob that this holder may have."""
        self.was_preempted |= self.preempted()
        if self.was_preempted:
            return None
        return next((r for r in self.waiting if (holder, r.sha256) not in self.refused), None)

    async def _fetch_from(self, holder: HttpPeer, on_trial: bool) -> bool:
        """Fetch until nothing waits that this holder could send, or return False when the
        connection fails. `on_trial`: a holder that lacks the first blob is probably new itself, and
        is only asked for what the others leave."""
        with contextlib.closing(HttpConnection(holder)) as connection:
            while ref := self.next_for(holder):
                self.waiting.remove(ref)
                try:
                    await self._counted(self._fetch_blob(ref, connection))
                except (OSError, FetchFailed) as exc:
                    self.waiting.append(ref)
                    self.reasons[holder] = f"{holder}: {str(exc) or type(exc).__name__}"
                    if isinstance(exc, OSError):
                        return False
                    self.refused.add((holder, ref.sha256))
                    if on_trial and not (holder in self.partners and await self._next_arrival()):
                        break
                else:
                    on_trial = on_trial and holder in self.partners
        return True

    async def _counted(self, transfer: Awaitable[None]) -> None:
        self.in_flight += 1
        try:
            await transfer
            self.arrived += 1
        finally:
            self.in_flight -= 1

    async def _next_arrival(self) -> bool:
        """Pause, and wait until another holder has sent a blob. Return False if none is sending."""
        before, pauses = self.arrived, 0
        while self.waiting and self.in_flight and (self.arrived == before or pauses < MISS_PAUSES):
            await asyncio.sleep(PAUSE_S)
            pauses += 1
        return self.arrived > before and pauses >= MISS_PAUSES

    async def _fetch_blob(self, ref: BlobRef, connection: HttpConnection) -> None:
        """Continue or begin one blob, check it, and give it its name."""
        part = self.store.partial / f"{ref.sha256}.part"

        def keep(blob: ChecksumWriter) -> None:
            blob.seal()
            part.replace(self.store.blob_path(ref))

        async with entered(
            lambda: contextlib.nullcontext() if self.store.has(ref) else _locked(part)
        ) as file:
            if file is None:
                return
            partial_bytes = file.tell()  # if these are damaged, the second pass starts from 0
            for offset in (partial_bytes, 0) if 0 < partial_bytes <= ref.bytes else (0,):
                if partial_bytes:
                    blob = await _write(part, partial(_continued, file, offset))
                else:  # an empty file needs no disk, and each call in a thread costs time
                    blob = ChecksumWriter(file)
                if offset < ref.bytes:
                    await self._receive(ref, part, offset, blob, connection)
                if blob.sha256 == ref.sha256:
                    await _write(part, partial(keep, blob))
                    return
            await _write(part, partial(file.truncate, 0))
            raise FetchFailed(f"it sent a damaged blob {ref.sha256}")

    async def _receive(
        self,
        ref: BlobRef,
        part: Path,
        offset: int,
        blob: ChecksumWriter,
        connection: HttpConnection,
    ) -> None:
        def write(piece: memoryview, left_bytes: int) -> None:
            self.store.require_free(left_bytes)  # other writers share the disk
            blob.write(piece)

        await connection.request(f"/blobs/{ref.sha256}", ref.bytes - offset, offset)
        while offset < ref.bytes:
            piece = await connection.read(WINDOW_BYTES if self.rate.bytes_per_s else CHUNK_BYTES)
            if not piece:
                raise ConnectionError("its blob is shorter than it should be")
            await _write(part, partial(write, piece, ref.bytes - offset))
            await self.rate.take(len(piece))
            offset += len(piece)


def _chunks(path: Path, rest: range) -> Generator[bytes, None, None]:
    """Read the rest of a file. It is closed before the last chunk, which saves a call."""
    with path.open("rb") as file:
        file.seek(rest.start)
        for _ in rest[CHUNK_BYTES::CHUNK_BYTES]:
            yield file.read(CHUNK_BYTES)
        last = file.read(CHUNK_BYTES)
    yield last


@contextlib.contextmanager
def _locked(part: Path) -> Iterator[BinaryIO]:
    """Open a partial blob for appending. Raises OSError, DiskFull."""
    with disk_errors(part), part.open("a+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # another daemon may share this store
        if not part.exists() or part.stat().st_ino != os.fstat(file.fileno()).st_ino:
            raise BlockingIOError("another daemon has just finished this blob")
        yield file


def _continued(file: BinaryIO, offset: int) -> ChecksumWriter:
    file.truncate(file.seek(offset))
    return ChecksumWriter(file)


async def _write(part: Path, call: Callable[[], T]) -> T:
    """Change an open partial blob in a thread. Raises OSError, DiskFull."""
    return await finish_in_thread(disk_errors(part)(call))
