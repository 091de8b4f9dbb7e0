"""Sends a rank the saved inputs that it lacks, so that joining a group costs no prefill.

The rank rebuilds its keys and values from them, as any rank does that takes over a shard.

In a group, every rank saves the int8 input of each layer's attention. Rebuilding takes one small
matrix per shard, so no token is computed again. If the new rank's kernels differ from the leader's,
the leader forces a prefill instead.
"""

from collections import deque
from collections.abc import Iterator
from itertools import chain, islice, repeat
from typing import Final

from coeld.engine import native
from coeld.engine.distributed import frames
from coeld.engine.distributed.client import Peer, Peers
from coeld.engine.memory.kv_cache import PAGE_TOKENS, BlockTable, KVCache, Page
from coeld.errors import FrameError

IN_FLIGHT: Final = 3
"""This many pages are under way: one is encrypted, one travels, one is stored."""


def send_inputs(peers: Peers, peer: Peer, table: BlockTable, cached: int) -> int:
    """Send a rank the saved inputs after `cached`, as far as the leader has them. Returns how many
    tokens the rank then has. Raises PeerError."""
    pages, ends = _pages_after(table, cached), deque[int]()
    for room in chain([1], repeat(IN_FLIGHT)):  # a rank that takes the first page takes all
        for page in islice(pages, room - len(ends)):
            peer.ask(page)
            peers.flush([peer])
            ends.append(page.position + len(page.keys))
        if not ends or peers.replies([peer])[0].cached != (ends[0],):
            break
        cached = ends.popleft()
    if len(ends) > 1:
        raise FrameError("saved inputs were taken only in part", peer.node)
    return cached


def _pages_after(table: BlockTable, cached: int) -> Iterator[frames.Inputs]:
    layers = table.share.saved_layers
    for index in range(cached // PAGE_TOKENS, len(table.pages) if layers else 0):
        page, position = table.pages[index], index * PAGE_TOKENS
        count = min(table.length - position, int(page.filled[layers, -1].min()))
        regions, known = _regions(table, page).values(), max(0, cached - position)
        if count <= known or sum(map(len, regions)) > frames.CONTROL_BYTES_MAX // 8 * 7:
            return
        inputs = memoryview(b"".join(regions))
        yield frames.Inputs(table.number, position, page.keys[:count], native.in_use(), inputs)
        if count < PAGE_TOKENS:
            return


def take_inputs(kv: KVCache, table: BlockTable, sent: frames.Inputs) -> int:
    """Store saved inputs from the leader. It returns how many tokens the rank has now: no more than
    before if its kernels round activations into another layout. Raises PeerError."""
    count, size = len(sent.keys), sum(map(len, _regions(table, table.last).values()))
    if sent.position % PAGE_TOKENS or sent.position > table.length or count > PAGE_TOKENS:
        raise FrameError(f"saved inputs that cannot be, at position {sent.position}")
    if not table.rebuild or len(sent.data) != size:
        raise FrameError("saved inputs of another size, or for a sequence that is under way")
    if sent.kernels != native.in_use():
        return table.length
    kv.receive(table, sent.position, sent.keys)
    at = 0
    for slot, region in _regions(table, table.last).items():
        if table.last.filled[slot] < count:
            region[:] = sent.data[at : at + len(region)]
            table.last.filled[slot] = count
        at += len(region)
    return table.length


def _regions(table: BlockTable, page: Page) -> dict[tuple[int, int], memoryview]:
    """Return what travels of a page, by its place in `Page.filled`: each layer's saved inputs, and
    what an n-gram table keeps, which cannot be rebuilt from those."""
    layout, memory, layers = page.layout, memoryview(page.mapping), table.share.saved_layers
    size = layout.saved_bytes
    found = {(layer, -1): memory[layout.saved + layer * size :][:size] for layer in layers}
    if layout.ngram_bytes and table.share.shards[-1, 0]:
        found[-1, 0] = memory[layout.blocks + page.order.offsets[-1, 0] :][: layout.ngram_bytes]
    return found
