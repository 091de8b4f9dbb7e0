"""Implements both ends of a connection over which devices exchange copies of KV pages.

The caller names the pages of one conversation, and learns which shards the other device has of
each. It may then store, fetch or drop copies of those pages. Neither end remembers what it has
sent, so a restart or an eviction needs no notice.

Both ends first move to the later of their epochs. So a device that has missed a flush forgets its
pages and copies before it can pass any on.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Literal, assert_never

import numpy as np

from coeld.engine.model import native
from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.model.kv_cache.page import Copy, Prefix, sparse_array
from coeld.engine.model.kv_cache.page_format import PageFormat, ShardSet
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.frames import PackedCopy, PeerReply
from coeld.engine.parallel.transport.peer import Peer
from coeld.errors import FrameError, Interrupted
from coeld.sizing.lot_sets import from_bytes, to_bytes


class RemoteCopies:
    """Represents what a peer has of one conversation, until the next is named on that connection.
    All methods raise PeerError."""

    def __init__(
        self,
        kv: KVCache,
        peers: Peers,
        peer: Peer,
        path: Sequence[Prefix],
        within_s: float,
        idle_s: float | None = None,
        disk: bool = False,
    ) -> None:
        """See Peers.replies for `within_s`, and frames.ListCopies for `idle_s` and `disk`. An
        empty path only compares the epochs."""
        self._peers, self.peer, self.node, self._within_s = peers, peer, peer.node, within_s
        self._format = fmt = path[0].format if path else kv.formats[16]
        self.epoch = epoch = kv.epoch
        bits: Literal[8, 16] = 8 if fmt is kv.formats[8] else 16
        digests, shared = [each.digest for each in path], sum(not each.private for each in path)
        request = frames.ListCopies(epoch, bits, digests, shared, idle_s, disk)
        listing = self._call(request, len(path) * (fmt.shards.size // 8 + 4)).listing
        if listing is None or len(listing.held) != len(path):
            raise FrameError("a listing of other pages", peer.node)
        if listing.epoch != epoch:
            kv.advance(listing.epoch)
            raise Interrupted("the caches have been flushed")
        self.portable = fmt.all_shards
        """These shards have the same format on both devices."""
        if listing.kernels != native.in_use():
            self.portable &= ~fmt.ngram_shard
        self.held = [from_bytes(each) & self.portable for each in listing.held]
        self.assigned = from_bytes(listing.assigned)
        self.is_spilling = False
        """The peer has refused the last copy, but will have room soon."""

    def store(self, index: int, copy: Copy, gpu: bool) -> bool:
        """Send the copy of a page to the peer. Return False if the peer has no room."""
        reply = self._call(frames.StoreCopy(index, _pack(copy, gpu)))
        self.is_spilling = reply.spilling
        if reply.stored:
            self.held[index] |= copy.shards
        return reply.stored

    def fetch(self, index: int, shards: ShardSet) -> Copy | None:
        """Return None if the peer has evicted any of them meanwhile."""
        request = frames.FetchCopy(index, to_bytes(shards))
        packed = self._call(request, self._format.packed_bytes(shards)).copy
        return None if packed is None else _unpack(self._format, packed)

    def drop(self, shards: Mapping[int, ShardSet]) -> None:
        self._call(frames.DropCopies({index: to_bytes(some) for index, some in shards.items()}))

    def _call(self, request: frames.Request, reply_bytes: int = 0) -> PeerReply:
        self.peer.ask(request, reply_bytes)
        return self._peers.replies([self.peer], self._within_s)[0]


class CopyService:
    """Answers one caller, in the thread of its connection."""

    def __init__(
        self, kv: KVCache, assigned: Callable[[], ShardSet], used_gpu: Callable[[], bool]
    ) -> None:
        self._kv, self._assigned, self._used_gpu = kv, assigned, used_gpu
        self._path: list[Prefix] = []
        self._epoch = 0
        """This is the caller's."""

    def handle(self, request: frames.CopyRequest) -> PeerReply:
        """Raises FrameError."""
        kv = self._kv
        match request:
            case frames.ListCopies():
                return PeerReply(listing=self._list(request))
            case frames.StoreCopy(index, packed):
                sent = _unpack(self._prefix(index).format, packed)
                data = sparse_array(sent.data.shape, np.uint8)  # unlike the heap, it is given back
                data[:] = sent.data
                copy = Copy(sent.shards, data, sent.gpu)
                with kv.copies.lock:
                    stored, spill = kv.store(self._path, index, copy, self._epoch), kv.copies.spill
                    spilling = not stored and spill is not None and spill.is_active
                return PeerReply(stored=stored, spilling=spilling)
            case frames.FetchCopy(index, shards):
                found = kv.read(self._prefix(index), from_bytes(shards))
                return PeerReply(copy=_pack(found, self._used_gpu()) if found else None)
            case frames.DropCopies(by_index):
                for index, shards in by_index.items():
                    kv.copies.discard(self._prefix(index), from_bytes(shards))
                return PeerReply()
            case _:
                assert_never(request)

    def _list(self, request: frames.ListCopies) -> frames.CopyListing:
        kv, self._epoch = self._kv, request.epoch
        kv.advance(request.epoch)
        fmt = kv.formats[request.kv_bits]
        self._path = kv.copies.path_named(fmt, request.digests, request.shared)
        if [prefix.digest for prefix in self._path] != request.digests:
            raise FrameError("pages that do not follow each other")
        if request.idle_s is not None:
            kv.copies.touch(self._path, kv.clock() - request.idle_s)
        on_disk = kv.on_disk if request.disk else kv.copies.readable
        held = [to_bytes(prefix.held | on_disk(prefix)) for prefix in self._path]
        return frames.CopyListing(kv.epoch, native.in_use(), held, to_bytes(self._assigned()))

    def _prefix(self, index: int) -> Prefix:
        if index >= len(self._path):
            raise FrameError(f"a copy of page {index}, which was not listed")
        return self._path[index]


def _pack(copy: Copy, gpu: bool) -> PackedCopy:
    return PackedCopy(to_bytes(copy.shards), copy.data.tobytes(), copy.gpu or gpu)


def _unpack(fmt: PageFormat, packed: PackedCopy) -> Copy:
    shards = from_bytes(packed.shards)
    if not shards or shards & ~fmt.all_shards or len(packed.data) != fmt.packed_bytes(shards):
        raise FrameError(f"a copy of {len(packed.data)} bytes does not match its shards")
    return Copy(shards, np.frombuffer(packed.data, np.uint8), packed.gpu)
