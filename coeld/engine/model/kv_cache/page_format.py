"""Defines where things are in a page of the KV cache, and which of its OS pages a rank writes.

A page has four regions: token counts, keys and values, states, and the saved inputs of recurrent
layers. Memory comes in whole OS pages, 16 KB on a Raspberry Pi 5, which is about the size of one
shard. Therefore the shards of the rank that creates a page lie together at the start of their
region. The others follow, in case that rank takes them over. Sets of OS pages are bit masks.

What the convolution of an n-gram table needs of each token (native/operators/ngrams.c) counts as
the keys and values of one more layer, with one shard that every rank of that stage has.
The layers of a tail (coeld.store.tail) have no place in a page.
"""

import mmap
from collections.abc import Iterable, Iterator
from functools import lru_cache, reduce
from math import prod
from operator import or_
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.lot_sets import LotSet
from coeld.sizing.shares import carriers, shard_carriers
from coeld.store.caches import state_bytes
from coeld.store.manifest import Manifest
from coeld.store.shape import Attention, Mixer

OS_PAGE: Final = mmap.PAGESIZE
CACHED_ORDERS_MAX: Final = 64

Shards = NDArray[np.bool_]
"""A set of shards has the shape (layers, the most shards that a layer has)."""
ShardSet = int
"""Has a bit for each flat index of `Shards`."""


class PageFormat:
    """Locates the regions of a page, as byte offsets: PageFormat in layers.h."""

    def __init__(self, manifest: Manifest, bits: int) -> None:
        shape, caches = manifest.shape, manifest.caches[: manifest.shape.tail_start]
        mixers = [layer.mixer for layer in manifest.layers[: len(caches)]]
        shards = [each.shards for each in caches]
        self.ngram_bytes = PAGE_TOKENS * manifest.ngram_token_bytes
        rows = len(caches) + bool(self.ngram_bytes)
        self.bits, self.slots = bits, (rows, manifest.shards + 1)
        self.window = max(cache.window for cache in caches)
        stateful = [bool(each.state_bytes or each.window) for each in caches]
        self.stateful = np.array([*stateful, False][:rows])
        """Marks the layers that keep a state. The state of a sliding window is its keys and
        values."""
        layers = zip(mixers, shards, strict=True)
        sizes = np.array([kv_bytes(each, bits, n) + state_bytes(each) for each, n in layers])
        counts = np.array([*shards, 1][:rows])[:, None]
        sizes = np.append(sizes, self.ngram_bytes)[:rows]
        self.shards: Shards = np.arange(manifest.shards) < counts
        self.shard_bytes = self.shards * (sizes[:, None] // counts)
        self.carriers = np.zeros(self.shards.shape, np.int64)
        for layer, count in enumerate(shards):
            self.carriers[layer, :count] = carriers(layer, shape.experts, count)
        self._carrying = [
            (layer * manifest.shards + shard, layer * shape.experts + lot)
            for layer, c in enumerate(caches)
            for shard, lots in enumerate(shard_carriers(layer, shape.experts, c.shards, c.carriers))
            for lot in lots
        ]
        self.all_shards = shard_set(self.shards)
        self.state_shards = shard_set(self.shards & self.stateful[:, None])
        self.ngram_shard = bool(self.ngram_bytes) << shape.layers * manifest.shards
        self._shape = shape
        self.saved_bytes = PAGE_TOKENS * manifest.saved_input_bytes
        self.blocks = whole_pages(4 * prod(self.slots))
        self.states = self.blocks + whole_pages(int(sizes[~self.stateful].sum()))
        self.saved = self.states + whole_pages(int(sizes[self.stateful].sum()))
        self.bytes = self.saved + whole_pages(len(caches) * self.saved_bytes)
        self.state_mask = page_mask(self.states, self.saved - self.states)
        self.saved_mask = page_mask(self.saved, self.bytes - self.saved)
        self.for_kernels: tuple[int, ...] = bits, self.blocks, self.saved, self.saved_bytes
        if self.state_mask:
            self.for_kernels += (self.states,)

    def share(self, shards: Shards) -> "Share":
        """Return the share of a rank that computes `shards`."""
        shards = shards & self.shards
        order = shard_order(self, np.packbits(self.shards & ~shards).tobytes())
        full, stateful = shards & ~self.stateful[:, None], shards & self.stateful[:, None]
        kv, state = order.mask(full), order.mask(stateful)
        replayed = self._of_inputs(np.flatnonzero(stateful.any(axis=1)).tolist())
        return Share(order, shard_set(shards), full, kv, stateful, state, replayed)

    def carried_by(self, lots: LotSet) -> ShardSet:
        """Return the shards of a device that computes these lots."""
        experts, ngrams, found = self._shape.experts, self._shape.ngrams, 0
        for index, lot in self._carrying:
            found |= (lots >> lot & 1) << index
        if ngrams and lots >> ngrams.layer * experts & (1 << experts) - 1:
            found |= self.ngram_shard
        return found

    def as_array(self, shards: ShardSet) -> Shards:
        found = np.zeros_like(self.shards)
        found.flat[[*indices(shards)]] = True
        return found

    def spans(self, shards: ShardSet) -> Iterator[tuple[int, slice]]:
        """Yield the index of each shard, and its place when all are packed in that order."""
        stop = 0
        for index in indices(shards):
            start, stop = stop, stop + self.shard_bytes.item(index)
            yield index, slice(start, stop)

    def packed_bytes(self, shards: ShardSet) -> int:
        return sum(map(self.shard_bytes.item, indices(shards)))

    def split(self, shards: ShardSet, bytes_max: int) -> Iterator[ShardSet]:
        """Divide shards into sets of at most `bytes_max`, or of one larger shard. States are in
        sets of their own, which come last."""
        for kind in shards & ~self.state_shards, shards & self.state_shards:
            some = start = 0
            for index, span in self.spans(kind):
                if some and span.stop - start > bytes_max:
                    yield some
                    some, start = 0, span.start
                some |= 1 << index
            if some:
                yield some

    def _of_inputs(self, layers: Iterable[int]) -> int:
        size = self.saved_bytes
        return reduce(or_, (page_mask(self.saved + layer * size, size) for layer in layers), 0)


def kv_bytes(mixer: Mixer, bits: int, shards: int) -> int:
    """Return the size of a layer's keys and values in one page, as flash.h lays them out. In sparse
    attention each shard also has the index keys."""
    if not isinstance(mixer, Attention):
        return 0
    vectors = [mixer.head_dim] * 2 * mixer.kv_heads
    if mixer.indexer:
        vectors += [mixer.indexer.head_dim] * shards
    return PAGE_TOKENS * sum(dim * bits // 8 + 4 * (bits == 8) for dim in vectors)


class ShardOrder:
    """Fixes the place of each shard in a page. It never changes once the page exists."""

    def __init__(self, fmt: PageFormat, others: bytes) -> None:
        self.format, self.others = fmt, others
        """`others` has one bit for each shard that the page's creator does not compute."""
        sizes, sequence = fmt.shard_bytes, _sequence(fmt, others)
        stateful = fmt.stateful[sequence // sizes.shape[1]]
        self.offsets = np.zeros(sizes.shape, np.int64)
        """They count from the start of each shard's region, as `Page.offsets` in layers.h."""
        for members in sequence[~stateful], sequence[stateful]:
            self.offsets.flat[members] = sizes.flat[members].cumsum() - sizes.flat[members]
        regions = np.where(fmt.stateful, fmt.states, fmt.blocks)
        self.starts = self.offsets + regions[:, None]
        """They count from the start of the page."""

    def mask(self, shards: Shards) -> int:
        """Return the OS pages of these shards, and of the page's counts."""
        return _mask(self, shards.tobytes())


def _sequence(fmt: PageFormat, packed_others: bytes) -> NDArray[np.intp]:
    """Sort the flat indices of all shards, the creator's first.

    What the creator gains or loses later should lie together too. A rank of a group gains and loses
    a range of lots in each layer of its stage, so these layers go by carrier. A device with whole
    layers gains layers, but may lose shards to a group, so its own go by shard."""
    shape = fmt.shards.shape
    bits = np.unpackbits(np.frombuffer(packed_others, np.uint8), count=prod(shape))
    others = bits.reshape(shape) > 0
    layers, shards = np.broadcast_arrays(np.arange(shape[0])[:, None], np.arange(shape[1]))
    own = layers[fmt.shards & ~others]
    stage = (layers >= own.min(initial=shape[0])) & (layers <= own.max(initial=0))
    in_stage = fmt.carriers if (others & stage).any() else shards
    keys = others, ~stage, in_stage * stage, layers, shards
    return np.lexsort([key.ravel() for key in reversed(keys)])


@lru_cache(CACHED_ORDERS_MAX)
def shard_order(fmt: PageFormat, others: bytes) -> ShardOrder:
    """Return an order that pages can share."""
    return ShardOrder(fmt, others)


@lru_cache(CACHED_ORDERS_MAX)
def _mask(order: ShardOrder, shards: bytes) -> int:
    fmt = order.format
    chosen = np.frombuffer(shards, np.bool_).reshape(order.offsets.shape)
    masks = map(page_mask, order.starts[chosen].tolist(), fmt.shard_bytes[chosen].tolist())
    return reduce(or_, masks, page_mask(0, fmt.blocks))


class Share(NamedTuple):
    """Describes the part of each page that one rank writes. Its masks hold for pages in its
    `order`."""

    order: ShardOrder
    all_shards: ShardSet
    shards: Shards
    """These are its shards of full attention."""
    kv: int
    stateful: Shards
    """These are its other shards. In some pages it also writes their state and their layers'
    inputs."""
    state: int
    replayed: int

    @property
    def format(self) -> PageFormat:
        return self.order.format

    def within(self, order: ShardOrder) -> "Share":
        """Return the same share of a page that may have been created for another rank."""
        if order.others == self.order.others:
            return self
        kv, state = order.mask(self.shards), order.mask(self.stateful)
        return self._replace(order=order, kv=kv, state=state)


def shard_set(shards: Shards) -> ShardSet:
    return int.from_bytes(np.packbits(shards, bitorder="little").tobytes(), "little")


def indices(shards: ShardSet) -> Iterator[int]:
    while shards:
        yield (shards & -shards).bit_length() - 1
        shards &= shards - 1


def whole_pages(size: int) -> int:
    return -(-size // OS_PAGE) * OS_PAGE


def page_mask(first: int, size: int) -> int:
    """Return the OS pages that these bytes touch."""
    return size and (1 << whole_pages(first + size) // OS_PAGE) - (1 << first // OS_PAGE)


def os_pages(mask: int) -> NDArray[np.int64]:
    packed = np.frombuffer(mask.to_bytes(mask.bit_length() // 8 + 1, "little"), np.uint8)
    return np.flatnonzero(np.unpackbits(packed, bitorder="little"))
