"""Tracks where the images of a prompt are, and puts their embeddings into batches.

All images have the same placeholder token, so a hash of each image is mixed into its tokens' keys
in the prefix cache. An image is encoded only when tokens of it have to be computed
(coeld.engine.serving.vision.dispatch). Its embeddings enter the first stage as hidden states.
Segments carry the images' spans, from which attention derives M-RoPE positions and bidirectional
windows.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.model.batch import TOKEN_BITS, ImageSpan


class PlacedImage(NamedTuple):
    """Locates an image, or one tile of it, in a prompt."""

    span: ImageSpan
    digest: bytes
    """It covers everything that the embeddings depend on."""


class EncodedImage(NamedTuple):
    """Holds the embeddings of an image or tile."""

    rows: Rows
    fused_patches: int = 0
    """This many patches were not computed, but taken from earlier frames."""


Encode = Callable[[list[int], bool], list[Future[EncodedImage]]]
"""Starts to encode the images with these indices, fused or not. A future may raise CoeldError."""


class PromptImages:
    """Holds the images of one request, in the scheduler's thread. Embeddings are kept until the
    request ends, for failover."""

    def __init__(self, images: Sequence[PlacedImage], encode: Encode) -> None:
        self._spans, self._encode = [image.span for image in images], encode
        self._salts = {at: salt for image in images for at, salt in _salts(image)}
        self._embeddings: dict[int, Future[EncodedImage]] = {}
        self.spans = tuple(span for span in self._spans if not span.plain)
        """Attention has to know of these images."""
        self.several = len(images) > 1
        self.fuse = False
        """If this is true, patches that repeat in later images are computed once."""

    @property
    def fused_patches(self) -> int:
        """Count the patches that were not computed. No image may have failed."""
        done = (each for each in self._embeddings.values() if each.done() and not each.cancelled())
        return sum(each.result().fused_patches for each in done)

    def salted(self, keys: list[int], first: int) -> list[int]:
        """Mix the images' hashes into keys that begin at position `first`."""
        return [key ^ self._salts.get(at, 0) for at, key in enumerate(keys, first)]

    def available(self, first: int, stop: int) -> int:
        """Return how far the tokens from `first` on can be computed now. Starts to encode the
        images that they need. Raises CoeldError."""
        needed = self._overlapping(first, stop)
        if new := [index for index in needed if index not in self._embeddings]:
            self._embeddings.update(zip(new, self._encode(new, self.fuse), strict=True))
        for index in needed:
            if not self._embeddings[index].done():
                return max(first, self._spans[index].start)
            self._embeddings[index].result()
        return stop

    def chunk(self, first: int, wanted: int, most: int) -> int:
        """Return how many tokens from `first` on go into a batch: about `wanted`, at most `most`. A
        chunk never ends inside an image whose tokens attend to each other."""
        for span in self.spans:
            if span.bidirectional and span.start < first + wanted < span.stop:
                return (
                    span.stop - first if span.stop - first <= most else max(0, span.start - first)
                )
        return wanted

    def within(self, first: int, count: int) -> bool:
        return bool(self._overlapping(first, first + count))

    def insert(self, hidden: Rows, first: int) -> None:
        """Replace the placeholders' rows among the embedded tokens from `first` on."""
        for index in self._overlapping(first, first + len(hidden)):
            span, rows = self._spans[index], self._embeddings[index].result().rows
            begin, end = max(first, span.start), min(first + len(hidden), span.stop)
            hidden[begin - first : end - first] = rows[begin - span.start : end - span.start]

    def cancel(self) -> None:
        for embedding in self._embeddings.values():
            embedding.cancel()

    def _overlapping(self, first: int, stop: int) -> list[int]:
        return [i for i, span in enumerate(self._spans) if span.start < stop and first < span.stop]


def _salts(image: PlacedImage) -> Iterable[tuple[int, int]]:
    """Derive 30 bits for each token from the image's digest. The token before the image has them
    too, so that not even the first of another image's tokens matches by chance."""
    positions = range(image.span.start - 1, image.span.stop)
    bits = np.frombuffer(hashlib.shake_128(image.digest).digest(4 * len(positions)), "<u4")
    return zip(positions, (bits.astype(np.int64) >> 2 << TOKEN_BITS).tolist(), strict=True)
