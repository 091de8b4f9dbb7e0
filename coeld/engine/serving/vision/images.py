"""Turns the image files of a request into what the prompt and the scheduler need."""

import hashlib
import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate
from math import prod
from types import MappingProxyType
from typing import Final

from coeld.engine.core.prompt_images import EncodedImage, PlacedImage, PromptImages
from coeld.engine.model.batch import ImageSpan
from coeld.engine.model.worker_client import OnDemandWorker
from coeld.engine.model.worker_messages import DecodeImage, MeasureImage, PackedArray, Size
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.serving.vision.dispatch import Dispatch, Tile, fail, serve
from coeld.engine.serving.vision.encoder import VisionEncoder
from coeld.engine.serving.vision.tilings import PLACEHOLDER, Pixels, tiling_of
from coeld.errors import BadRequest, ModelError
from coeld.ids import NodeId
from coeld.store.image_sizes import SMALL_PIXELS, halvings, pixel_limit
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.store.vision import IMAGE_TOKEN, Vision
from coeld.wire.images import marks_in, new_marks, split, without
from coeld.wire.requests import GenerationRequest

DECODABLE_MAX: Final = 1024
"""So many files that have decoded without error are remembered, so that the next turn needs no
worker."""
REQUESTS_MAX: Final = 4
"""The images of this many requests are encoded at the same time."""
CONTEXT_SHARE: Final = 0.5
"""Large images are reduced if a request's images would take more than this share of its context."""
_DECODING: Final = threading.Lock()
"""One file is decoded at a time, which bounds the memory."""

log = logging.getLogger(__name__)


class ImageFile:
    """Has the worker decode a file when its pixels are first needed. Raises BadRequest,
    Unavailable."""

    def __init__(
        self,
        data: bytes,
        vision: Vision,
        pixels_max: int,
        worker: OnDemandWorker,
        sizes: Mapping[bytes, Size] = MappingProxyType({}),
        cache_scope: bytes = b"",
    ) -> None:
        """`sizes` spares the worker the files with these checksums. A checksum includes the
        client, so that the time of a request does not show what another client has sent."""
        self._data, self.vision, self._worker = data, vision, worker
        self.checksum = hashlib.sha256(data).digest() + cache_scope
        self.size = sizes.get(self.checksum) or worker.call(MeasureImage(data), tuple[int, int])
        self._tiles: list[Pixels] = []
        self.scale(pixels_max)

    def scale(self, pixels_max: int) -> None:
        """Set the limit. Call this before `tile`."""
        self.tiling = tiling_of(self.vision.tower, self.size, pixels_max)
        self.digest = self.checksum + f"{self.vision.graph.sha256} {self.tiling.sizes}".encode()

    @property
    def tokens(self) -> int:
        return self.tiling.tiles * prod(self.tiling.tile) // self.vision.tower.step**2

    def tile(self, index: int) -> Pixels:
        """Return the pixels of one tile. Any thread may call this."""
        if not self._tiles:
            with _DECODING:
                self._tiles, self._data = self._tiles or self._decoded(), b""
        return self._tiles[index]

    def _decoded(self) -> list[Pixels]:
        request = DecodeImage(self._data, self.vision.tower, self.tiling.sizes, self.tiling.tile)
        return [tile.values for tile in self._worker.call(request, list[PackedArray])]


Files = Mapping[str, ImageFile]
"""Maps each image's mark in the prompt to its file."""
Lookup = Callable[[list[str]], list[int]]


def expanded(source: str, files: Files) -> str:
    """Return a rendered prompt with the tokens of each image in place of its mark."""
    return "".join(files[p].tiling.markup if p in files else p for p in split(source, files))


class Images:
    """Processes the images for one open model."""

    pixels_max = 1 << 22
    """The process sets this for all models, from engine.image_pixels_max."""

    def __init__(self, manifest: Manifest, store: Store, ids_of: Lookup) -> None:
        self._manifest, self._store, self._ids_of = manifest, store, ids_of
        self._vision, self.encoder = manifest.vision, VisionEncoder(store)
        self._decodable: dict[bytes, Size] = {}
        self._workers = ThreadPoolExecutor(REQUESTS_MAX, "vision")
        self.peers = Peers(Introduction("", manifest.hash, NodeId("")), 1.0)
        """These other devices may encode; at first there are none."""

    @property
    def vision(self) -> Vision | None:
        """Return the encoder's description, which may have been added since the model was
        opened."""
        if self._vision is None:
            with suppress(ModelError, OSError):
                self._vision = self._store.version(self._manifest.name, self._manifest.hash).vision
        return self._vision

    @property
    def placeholder(self) -> str:
        """Return what the chat template writes for an image."""
        return PLACEHOLDER[self._vision.tower.family] if self._vision else ""

    def warn_of_limit(self) -> None:
        """Log a warning if engine.image_pixels_max is more than the model can use."""
        if self._vision and (limit := pixel_limit(self._vision.tower)) < self.pixels_max:
            log.warning(
                "%s reads at most %s pixels of an image, although engine.image_pixels_max is %s. "
                "To show it smaller text, send a part of the image.",
                self._manifest.name,
                f"{limit:,}",
                f"{self.pixels_max:,}",
            )

    def read(self, ask: GenerationRequest, context_tokens: int) -> tuple[GenerationRequest, Files]:
        """Check and scale the files. An older image that cannot be shown becomes a note. Raises
        BadRequest for a new one."""
        if not ask.images:
            return ask, {}
        new, files = new_marks(ask.messages, ask.images), dict[str, ImageFile]()

        @contextmanager
        def checking(mark: str) -> Iterator[None]:
            try:
                yield
            except BadRequest as exc:
                files.pop(mark, None)
                if mark in new:
                    which = f"image {new.index(mark) + 1}" if len(new) > 1 else "the image"
                    why = f"messages: {which} cannot be used: {exc}"
                    raise BadRequest(why, "messages") from exc

        limit = ask.relayed.image_pixels_max if ask.relayed else self.pixels_max or SMALL_PIXELS
        for mark, data in ask.images.items():
            with checking(mark):
                pixels_max = min(limit, SMALL_PIXELS) if mark in ask.low_detail else limit
                files[mark] = self._measured(data, pixels_max, ask.cache_scope)
        if ask.large_image_pixels_max:
            _scale_large(files, ask, min(context_tokens, ask.context_tokens or context_tokens))
        for mark, file in [*files.items()]:
            with checking(mark):
                self._check(file)
        return without(ask, ask.images.keys() - files.keys()), files

    def placed(self, files: Files, source: str, prompt: Sequence[int]) -> PromptImages | None:
        """Locate each tile's tokens in `prompt`, whose text with marks is `source`. Raises
        BadRequest."""
        shown = [files[mark] for mark in marks_in(source, files)]
        if not shown:
            return None
        tiles = [(file, index) for file in shown for index in range(file.tiling.tiles)]
        tower, placed = shown[0].vision.tower, []
        tokens = self._ids_of([IMAGE_TOKEN[tower.family]])
        found = [at for at, each in enumerate(prompt) if each in tokens]
        grids = [[side // tower.step for side in file.tiling.tile] for file, _ in tiles]
        if len(found) != sum(map(prod, grids)):
            raise BadRequest("The prompt has image tokens that belong to no image.", "messages")
        starts = accumulate(map(prod, grids), initial=0)
        for (file, index), (columns, rows), first in zip(tiles, grids, starts, strict=False):
            span = ImageSpan(found[first], rows, columns, tower.bidirectional, *tower.rope_sections)
            placed.append(PlacedImage(span, file.digest + bytes([index])))
        return PromptImages(placed, partial(self._encode, tiles))

    def serve(self, request: frames.Encode) -> frames.PeerReply:
        """Answer another device's request, in any thread. Raises PeerError."""
        return serve(self.encoder, self.vision, request)

    def _measured(self, data: bytes, pixels_max: int, cache_scope: bytes) -> ImageFile:
        if (vision := self.vision) is None:
            raise BadRequest(f"this device lacks the vision encoder of {self._manifest.name}.")
        return ImageFile(
            data, vision, pixels_max, self.encoder.worker, self._decodable, cache_scope
        )

    def _check(self, file: ImageFile) -> None:
        if file.checksum not in self._decodable:
            file.tile(0)
            self._decodable[file.checksum] = file.size
            if len(self._decodable) > DECODABLE_MAX:
                del self._decodable[next(iter(self._decodable))]

    def _encode(
        self, shown: Sequence[tuple[ImageFile, int]], indices: list[int], fuse: bool
    ) -> list[Future[EncodedImage]]:
        vision, hidden, tiles = shown[0][0].vision, self._manifest.shape.hidden, []
        for file, at in (shown[index] for index in indices):
            patches = prod(file.tiling.tile) // vision.tower.patch**2
            series = (file.tiling, at) if fuse else None
            tiles.append(Tile(patches, partial(file.tile, at), Future(), series))
        run = Dispatch(vision, hidden, self.encoder, self.peers).run
        self._workers.submit(run, tiles).add_done_callback(partial(_pass_on_error, tiles))
        return [tile.embeddings for tile in tiles]


def _scale_large(files: Files, ask: GenerationRequest, context_tokens: int) -> None:
    """Give the large images the highest limit that leaves room for the text. It depends only on the
    request, so every coordinator finds the same."""
    detailed = (file for mark, file in files.items() if mark not in ask.low_detail)
    large = [file for file in detailed if prod(file.size) > SMALL_PIXELS]
    for pixels_max in *halvings(ask.large_image_pixels_max), SMALL_PIXELS:
        for file in large:
            file.scale(pixels_max)
        if sum(file.tokens for file in files.values()) <= CONTEXT_SHARE * context_tokens:
            return


def _pass_on_error(tiles: Sequence[Tile], run: Future[None]) -> None:
    """A bug must not leave a request waiting: it reaches the scheduler, which ends the engine."""
    if error := run.exception():
        fail(tiles, error)
