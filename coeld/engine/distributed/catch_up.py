"""Sends a rank the saved inputs that it lacks, so that joining a group costs no prefill.

The rank rebuilds its keys and values from them, as any rank does that takes over a shard.
"""

from coeld.common.errors import FrameError
from coeld.engine import native
from coeld.engine.distributed import frames
from coeld.engine.distributed.client import Peer, Peers
from coeld.engine.memory.kv_cache import PAGE_TOKENS, BlockTable, KVCache, Page


def send_inputs(peers: Peers, peer: Peer, table: BlockTable, cached: int) -> int:
    """Page by page, as far as the leader has them. Returns how many tokens the rank then has.
    Raises PeerError."""
    layers = table.share.saved_layers
    for index in range(cached // PAGE_TOKENS, len(table.pages) if layers else 0):
        page, position = table.pages[index], index * PAGE_TOKENS
        count = min(table.length - position, int(page.filled[layers, -1].min()))
        inputs = _inputs(page, layers)
        if position + count <= cached or len(inputs) > frames.CONTROL_BYTES_MAX // 8 * 7:
            break
        keys = page.keys[:count]
        peer.ask(frames.Inputs(table.number, position, keys, native.in_use(), bytes(inputs)))
        peers.flush([peer])
        if peers.replies([peer])[0].cached != (position + count,):
            break
        if (cached := position + len(keys)) % PAGE_TOKENS:
            break
    return cached


def take_inputs(kv: KVCache, table: BlockTable, sent: frames.Inputs) -> int:
    """Returns how many tokens the rank has now: no more than before if its kernels round
    activations into another layout. Raises PeerError."""
    layers, count = table.share.saved_layers, len(sent.keys)
    size = table.share.layout.saved_bytes
    if sent.position % PAGE_TOKENS or sent.position > table.length or count > PAGE_TOKENS:
        raise FrameError(f"saved inputs that cannot be, at position {sent.position}")
    if not table.rebuild or len(sent.data) != len(layers) * size:
        raise FrameError("saved inputs of another size, or for a sequence that is under way")
    if sent.kernels != native.in_use():
        return table.length
    kv.receive(table, sent.position, sent.keys)
    for at, layer in enumerate(layers):
        if table.last.filled[layer, -1] < count:
            _inputs(table.last, range(layer, layer + 1))[:] = sent.data[at * size : (at + 1) * size]
            table.last.filled[layer, -1] = count
    return table.length


def _inputs(page: Page, layers: range) -> memoryview:
    first, size = page.layout.saved, page.layout.saved_bytes
    return memoryview(page.mapping)[first + layers.start * size : first + layers.stop * size]
