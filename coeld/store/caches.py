"""Describes how a layer's mixer is divided among ranks, and what it caches."""

from coeld.sizing.facts import LayerCache
from coeld.sizing.shares import shard_count
from coeld.store.shape import BLOCKS, Attention, DeltaNet, Mixer, ShortConv, mixer_matrices


def mixer_shards(mixer: Mixer, block: int) -> int:
    """Counts a mixer's shards. `block` columns of the output projection cannot be split."""
    if isinstance(mixer, ShortConv):
        return shard_count(mixer.channels, mixer.channels, max(block, BLOCKS[0]))
    if isinstance(mixer, DeltaNet):
        adjacent = mixer.value_heads if mixer.grouped_output else mixer.key_heads
        return shard_count(mixer.key_heads, adjacent * mixer.head_dim, block)
    return shard_count(mixer.kv_heads, mixer.heads * mixer.head_dim, block)


def layer_cache(mixer: Mixer, shards: int, value_bytes: int) -> LayerCache:
    if not isinstance(mixer, Attention):
        return LayerCache(shards, 0, 0, state_bytes(mixer), 0)
    token_bytes = 2 * mixer.kv_heads * mixer.head_dim * value_bytes
    width = sum(n * k for _name, n, k in mixer_matrices(mixer, 1))
    if mixer.shares_kv:
        read = LayerCache(shards, 0, mixer.window, 0, mixer.head_dim, mixer.heads)
        return read._replace(shared_bytes=token_bytes, matrix_width=width)
    index = mixer.indexer.cache(shards, value_bytes) if mixer.indexer else None
    token_bytes += index.token_bytes if index else 0
    cache = LayerCache(shards, token_bytes, mixer.window, 0, mixer.head_dim, mixer.heads, index)
    cache = cache._replace(matrix_width=width)
    # Two ranks share such a KV head by tokens: dividing its query heads would change the sums, and
    # decode would still read the whole cache.
    # Only hybrids have such heads, and in few layers, so a second copy of their cache is small.
    few_and_wide = mixer.kv_heads == 2 and mixer.head_dim >= 256
    return cache._replace(carriers=2) if few_and_wide and not (mixer.window or index) else cache


def state_bytes(mixer: Mixer) -> int:
    """Returns the bytes of one sequence's float32 state: the convolution's last inputs, and a delta
    net's matrices."""
    if isinstance(mixer, Attention):
        return 0
    matrices = mixer.value_heads * mixer.head_dim**2 if isinstance(mixer, DeltaNet) else 0
    return 4 * ((mixer.taps - 1) * mixer.channels + matrices)
