"""Spreads the tiles of a request over the devices, each to the one that will finish it first.

Devices are asked for a quote, then work through their tiles in the order of the prompt. Those of a
device that fails are dealt again among the others. If frames may be fused, each device gets its
tiles as clips (coeld.engine.serving.vision.clips).
"""

import contextlib
import random
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from typing import Final, NamedTuple

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.core.prompt_images import EncodedImage
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.frames import Encode, PeerReply, pack_rows, unpack_rows
from coeld.engine.parallel.transport.peer import Peer, poll
from coeld.engine.serving.vision.clips import Clip, leading_clip
from coeld.engine.serving.vision.encoder import VisionEncoder, work
from coeld.engine.serving.vision.tilings import Pixels
from coeld.errors import CoeldError, FrameError, Overloaded, PeerError, PeerRefused
from coeld.ids import NodeId
from coeld.store.vision import Tower, Vision
from coeld.wire.health import WAIT_S_MAX, Condition

PEERS_MAX: Final = 15
"""At most this many other devices are asked for a quote."""
LINK_BYTES_PER_S: Final = 5e6
"""This speed, that of Wi-Fi, is assumed for a link that has carried nothing large yet."""


class Tile(NamedTuple):
    """Holds a tile to encode, and the future for its result."""

    patches: int
    pixels: Callable[[], Pixels]
    """Raises CoeldError."""
    embeddings: Future[EncodedImage]
    series: Hashable = None
    """Tiles of one series have the same size, and may be fused. None stands for no series."""


class EncodingOffer(NamedTuple):
    """States what a device offers. Times are in seconds."""

    start: float
    per_work: float
    per_byte: float


def deal(quotes: Sequence[EncodingOffer], jobs: Sequence[tuple[int, int]]) -> list[int]:
    """Return the index of a device for each job (work, bytes to transfer). Ties go to the first."""
    busy_s, chosen = [quote.start for quote in quotes], []
    for amount, size in jobs:
        ends = [
            s + amount * q.per_work + size * q.per_byte for s, q in zip(busy_s, quotes, strict=True)
        ]
        at = ends.index(min(ends))
        chosen.append(at)
        busy_s[at] = ends[at]
    return chosen


class Dispatch:
    """Has the tiles of one request encoded. `hidden` is the length of an embedding."""

    def __init__(self, vision: Vision, hidden: int, local: VisionEncoder, peers: Peers) -> None:
        self._vision, self._hidden, self._local, self._peers = vision, hidden, local, peers
        self._me = peers.introduction.node
        self._errors: dict[NodeId, CoeldError] = {}

    def run(self, tiles: Sequence[Tile]) -> None:
        """Returns when each has its embeddings or an error, or is cancelled."""
        try:
            for tile in tiles:  # later the worker is busy encoding, and the peers would wait
                tile.pixels()
        except CoeldError as exc:
            return fail(tiles, exc)
        table = self._peers.board.table
        health = self._peers.health
        unfit = {self._me, *health.excluded_ranks(), *health.having(Condition.CRASHED)}
        others = sorted(table.addresses.keys() - unfit) if table else []
        nodes = [self._me, *random.sample(others, min(len(others), PEERS_MAX))]
        with ThreadPoolExecutor(len(nodes), "vision") as threads:
            while tiles := [tile for tile in tiles if not tile.embeddings.done()]:
                nodes = [node for node in nodes if node not in self._errors]
                largest = max(tile.patches for tile in tiles)
                asked = threads.map(self._quote, nodes, [largest] * len(nodes))
                quotes = {node: quote for node, quote in zip(nodes, asked, strict=True) if quote}
                if not quotes:
                    return fail(tiles, self._errors[self._me])
                chosen = deal(list(quotes.values()), [self._job(tile) for tile in tiles])
                shares: list[list[Tile]] = [[] for _ in quotes]
                for tile, device in zip(tiles, chosen, strict=True):
                    shares[device].append(tile)
                list(threads.map(self._work, quotes, quotes.values(), shares))
        return None

    def _job(self, tile: Tile) -> tuple[int, int]:
        tower = self._vision.tower
        size = 3 * tile.patches * tower.patch**2 + 4 * self._values(tile)
        return work(tower, tile.patches), size

    def _values(self, tile: Tile) -> int:
        return tile.patches // self._vision.tower.merge**2 * self._hidden

    def _quote(self, node: NodeId, patches: int) -> EncodingOffer | None:
        try:
            if node == self._me:
                return EncodingOffer(*self._local.quote(self._vision, patches), 0.0)
            with self._peers.borrowed(node) as peer:
                reply = self._call(peer, Encode(self._vision.graph.sha256, patches))
        except CoeldError as exc:
            self._errors[node] = exc
            return None
        link = self._peers.links.get(node)
        return EncodingOffer(*reply.quote, 1 / (link.bytes_per_s if link else LINK_BYTES_PER_S))

    def _work(self, node: NodeId, quote: EncodingOffer, tiles: Sequence[Tile]) -> None:
        try:
            while tiles := [tile for tile in tiles if not tile.embeddings.done()]:
                first, *rest = tiles
                later = [t for t in rest if t.series is not None and t.series == first.series]
                try:
                    self._encode_leading(node, quote, first, later)
                except (Overloaded, PeerRefused):  # its memory may suffice for a single tile
                    if not later:
                        raise
                    self._encode_leading(node, quote, first, [])
        except CoeldError as exc:
            self._errors[node] = exc

    def _encode_leading(
        self, node: NodeId, quote: EncodingOffer, first: Tile, later: Sequence[Tile]
    ) -> None:
        """Encode a tile, and as many later ones as form a clip with it."""
        tower = self._vision.tower
        clip = leading_clip(first.pixels(), (tile.pixels() for tile in later), tower.step)
        amount = work(tower, first.patches) * len(clip.blocks) / clip.frames[0].size
        rows = self._encode(node, clip, quote.per_work * amount)
        for tile, frame, new in zip(
            [first, *later], clip.frames, np.diff(clip.borders), strict=False
        ):
            fused_patches = tile.patches - int(new) * tower.merge**2
            with contextlib.suppress(InvalidStateError):  # it was cancelled meanwhile
                tile.embeddings.set_result(EncodedImage(rows[frame.ravel()], fused_patches))
        self._peers.board.nudge()

    def _encode(self, node: NodeId, clip: Clip, expected_s: float) -> Rows:
        if node == self._me:
            return self._local.encode(self._vision, clip)
        patches, values = (
            len(clip.blocks) * n for n in (self._vision.tower.merge**2, self._hidden)
        )
        sent = Encode(
            self._vision.graph.sha256, patches, clip.blocks.tobytes(), (*clip.frames.tolist(),)
        )
        with self._peers.borrowed(node) as peer:
            reply = self._call(peer, sent, 4 * values, expected_s)
            if peer.via is None and (link := peer.link()):
                self._peers.links[node] = link
        return unpack_rows(reply.output, 1, values).reshape(-1, self._hidden)

    def _call(
        self, peer: Peer, request: Encode, output_bytes: int = 0, expected_s: float = 0.0
    ) -> PeerReply:
        """Polls and pings would slow this device, so they begin only when the reply is late."""
        peer.ask(request, output_bytes)
        self._peers.flush([peer])
        late_s = time.monotonic() + min(2 * expected_s, WAIT_S_MAX)
        while not peer.replies and (left_s := late_s - time.monotonic()) > 0:
            poll([peer], left_s)
        return self._peers.replies([peer])[0]


def fail(tiles: Sequence[Tile], error: BaseException) -> None:
    for tile in tiles:
        with contextlib.suppress(InvalidStateError):  # it is done or cancelled
            tile.embeddings.set_exception(error)


def serve(local: VisionEncoder, vision: Vision | None, request: Encode) -> PeerReply:
    """Answer another device's `Dispatch`. Raises PeerError."""
    if vision is None or vision.graph.sha256 != request.graph:
        raise PeerRefused("this device has another vision encoder, or none")
    try:
        if not request.pixels:
            return PeerReply(quote=local.quote(vision, request.patches))
        rows = local.encode(vision, _unpacked(vision.tower, request))
    except PeerError:
        raise
    except CoeldError as exc:
        raise PeerRefused(str(exc)) from exc
    return PeerReply(output=pack_rows(rows.reshape(1, -1)))


def _unpacked(tower: Tower, request: Encode) -> Clip:
    with contextlib.suppress(ValueError):
        blocks = np.frombuffer(request.pixels, np.uint8).reshape(-1, tower.step, tower.step, 3)
        if (clip := Clip(blocks, np.array(request.frames, np.int64))).is_valid:
            return clip
    raise FrameError(f"a tile whose {len(request.pixels)} bytes do not match its frames")
