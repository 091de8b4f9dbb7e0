"""Defines the pages of the KV cache, the names that devices share for them, and their copies."""

import contextlib
import errno
import math
import mmap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.kv_cache.page_format import (
    OS_PAGE,
    PageFormat,
    ShardOrder,
    Shards,
    ShardSet,
    Share,
    shard_set,
    whole_pages,
)
from coeld.ids import NodeId
from coeld.sizing.context import PAGE_TOKENS

NO_RESERVE: Final = 0x4000
"""This is MAP_NORESERVE of Linux."""


@dataclass(frozen=True, slots=True, eq=False)
class Copy:
    """Holds some shards of one full page, packed as `PageFormat.spans` says."""

    shards: ShardSet
    data: NDArray[np.uint8]
    gpu: bool
    """A GPU may have computed them."""

    @property
    def bytes(self) -> int:
        return whole_pages(self.data.nbytes)


class Extent(NamedTuple):
    """Locates a copy on the disk (coeld.engine.model.kv_cache.spill_file)."""

    shards: ShardSet
    offset: int
    bytes: int
    gpu: bool


@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class Prefix:
    """Names a full page by all keys up to its end, and lists what this device has of it."""

    format: PageFormat
    digest: bytes
    parent: "Prefix | None"
    index: int
    private: bool
    used_s: float = -math.inf
    written_s: float = -math.inf
    """Its newest copy has arrived at this time, or its page was last written before a seal."""
    tenant: int = 0
    """A sequence of this tenant has sealed it here."""
    page: "Page | None" = None
    copies: tuple[Copy, ...] = ()
    copied: ShardSet = 0
    """These shards are in `copies`."""
    extents: tuple[Extent, ...] = ()
    spilled: ShardSet = 0
    """These shards are in `extents`."""

    @property
    def held(self) -> ShardSet:
        """Return the shards that this device can give to another from memory."""
        return self.copied | (page.sealed if (page := self.page) else 0)

    def is_in_use(self, since_s: float) -> bool:
        return self.used_s >= since_s or bool((page := self.page) and page.users)

    def path(self) -> list["Prefix"]:
        """Return the prefixes from the first page to this one."""
        found = [self]
        while (parent := found[-1].parent) is not None:
            found.append(parent)
        return found[::-1]


class Page:
    """Holds the keys and values of up to 64 tokens, as a node in the tree of prefixes."""

    def __init__(self, order: ShardOrder, parent: "Page | None", keys: list[int]) -> None:
        self.order, self.parent, self.keys = order, parent, keys
        self.format = fmt = order.format
        self.children: list[Page] = []
        self.users: list[int] = []
        """These sequences pin it."""
        self.creator = -1
        """Only this sequence may shorten it: the one that made it, until another looks it up."""
        self.mapping = sparse(fmt.bytes)
        self.memory = np.frombuffer(self.mapping, np.uint8).reshape(-1, OS_PAGE)
        self.filled = np.frombuffer(self.mapping, np.int32, math.prod(fmt.slots)).reshape(fmt.slots)
        """The kernels count here, by layer, the tokens of each shard and then of the saved
        inputs."""
        self.for_kernels = self.memory.ctypes.data, order.offsets.ctypes.data
        """This is a Page of layers.h."""
        self.resident = 0
        self.written_s = -math.inf
        self.prefix: Prefix | None = None
        self.sealed: ShardSet = 0
        """These shards are final, and may be copied under the name `prefix`."""

    @property
    def bytes(self) -> int:
        return self.resident.bit_count() * OS_PAGE

    @property
    def complete(self) -> ShardSet:
        return shard_set(self.filled[:, :-1] == PAGE_TOKENS)

    def usable(self, share: Share, keys: Sequence[int]) -> int:
        """Return how many of these keys it has for a rank."""
        matching = common_prefix(self.keys, keys)
        return matching and self.present(share.shards, matching)

    def present(self, shards: Shards, tokens_max: int) -> int:
        return int(self.filled[:, :-1].min(initial=tokens_max, where=shards))

    def shard(self, index: int) -> NDArray[np.uint8]:
        size, start = self.format.shard_bytes.item(index), self.order.starts.item(index)
        return np.frombuffer(self.mapping, np.uint8, size, start)

    def write(self, copy: Copy) -> None:
        """Complete the copy's shards, whose memory must be resident."""
        lacking = copy.shards & ~self.complete
        for index, span in self.format.spans(copy.shards):
            if lacking >> index & 1:
                self.shard(index)[:] = copy.data[span]
        self.filled[:, :-1][self.format.as_array(lacking)] = PAGE_TOKENS

    def drop(self, shards: ShardSet, used: ShardSet) -> int:
        """Empty these shards, and return the resident OS pages that have become spare. An OS page
        can span several shards, and stays for any that has tokens, is `used`, or has a state."""
        fmt = self.format
        self.filled[:, :-1][fmt.as_array(shards)] = 0
        self.sealed &= ~shards
        kept = (self.filled[:, :-1] > 0) | fmt.as_array(used | fmt.state_shards & ~shards)
        return self.resident & ~(self.order.mask(kept & fmt.shards) | fmt.saved_mask)

    def unseal(self) -> None:
        if self.prefix is not None:
            self.prefix.page = None
        self.prefix, self.sealed = None, 0


class BlockTable:
    """Lists the pages of one sequence on one rank."""

    def __init__(self, number: int, share: Share, root: Page, guest: bool, tenant: int) -> None:
        self.number, self.share, self.root, self.guest = number, share, root, guest
        self.tenant = tenant
        """The disk cache saves its pages under this number."""
        self.pages: list[Page] = []
        self.addresses: NDArray[np.int64] = np.zeros(0, np.int64)
        self.length = 0
        self.prompt_pages = 0
        """It was opened with the keys of this many full pages."""
        self.wanted_pages = 0
        """Its tokens needed this many pages when it was admitted."""
        self.fallback: NodeId | None = None
        """See Opening.fallback."""
        self.sealed: list[Prefix] = []
        """Names its first pages, as far as they are sealed."""
        self.recurrent = 0, 0
        """Holds the addresses `live` and `keep` of a Segment in layers.h."""

    @property
    def last(self) -> Page:
        return self.pages[-1] if self.pages else self.root


def common_prefix(one: Sequence[int], other: Sequence[int]) -> int:
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return len(one) if one == other else next(differing, min(len(one), len(other)))


def sparse(size: int) -> mmap.mmap:
    """Return zeros that become memory only where they are written. Huge pages would defeat that."""
    pages = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | NO_RESERVE)
    with contextlib.suppress(OSError):  # a kernel without huge pages
        pages.madvise(mmap.MADV_NOHUGEPAGE)
    return pages


def can_map(size: int) -> bool:
    try:
        sparse(size).close()
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        return False
    return True


def sparse_array(shape: tuple[int, ...], dtype: Any) -> NDArray[Any]:
    return np.frombuffer(sparse(np.dtype(dtype).itemsize * math.prod(shape)), dtype).reshape(shape)
