"""Counts the memory that a request takes on a device, and so how many tokens it may have. Pure."""

from bisect import bisect
from typing import Final, Literal, NamedTuple

from coeld.sizing.facts import STATES_PER_REQUEST, ModelDemand
from coeld.sizing.kv_bits import bytes_in
from coeld.sizing.lot_sets import LotSet
from coeld.sizing.shares import shard_carriers

SHARED_TOKENS_MAX: Final = 1 << 17
"""The context is at most this long where the setting leaves it to the model."""
CACHE_SHARE: Final = 0.25
"""A device gives this share of its memory to its part of the longest request and to unused
prefixes."""
TOKENS_MIN: Final = 2048
"""The context is at least this long, however little memory there is."""
PAGE_TOKENS: Final = 64
"""A page of the KV cache holds this many tokens, as in flash.h."""
WINDOW_EXTRA_TOKENS: Final = 512 + PAGE_TOKENS
"""A sliding window keeps this many more tokens: a batch, and the rest of a page."""
COPY_PAGES: Final = 2
"""Within an answer, recurrent checkpoints this many pages apart are copied to the standby. One can
be 50 times as large as a page's keys and values."""
OS_PAGE_BYTES_MAX: Final = 16_384
"""A Raspberry Pi 5 has such pages. Plans assume them, which costs other devices about 1 %."""
SURVIVOR_SHARE: Final = 0.75
"""While a device is away, the KV cache of another may take this share of the memory that it has
together with the experts. Experts that no longer fit are read from disk."""

SpillFault = Literal["", "full", "failing", "slow"]
"""States why a disk does not take the KV copies that find no memory."""


class CacheShare(NamedTuple):
    """Describes what one device keeps of a request, in bytes."""

    per_token: int = 0
    """This covers the keys and values of full attention, and the index keys of sparse attention."""
    per_window_token: int = 0
    window_tokens: int = 0
    """Sliding-window layers keep at most this many tokens, with their checkpoint."""
    state: int = 0
    """This covers the recurrent layers, with their checkpoint."""
    per_position: int = 0
    """This covers the RoPE tables, and a token's rows of the n-gram table."""
    head_dim: int = 1
    """This is the narrowest head's. In 8 bits, each key and each value has a float32 scale."""
    kv_bits: int = 16
    """The cache has this precision. The sizes above are those of 16 bits."""

    def bytes(self, tokens: int) -> int:
        """Count whole pages of the cache, as coeld.engine.model.kv_cache.page_format lays them
        out."""
        pages = -(-tokens // PAGE_TOKENS)
        window_pages = min(pages, -(-self.window_tokens // PAGE_TOKENS))
        counts = OS_PAGE_BYTES_MAX if self.per_token or self.per_window_token or self.state else 0
        per_page = counts + self._region(self.per_token) + PAGE_TOKENS * self.per_position
        window = window_pages * self._region(self.per_window_token)
        return self.state + pages * per_page + window

    def resuming_bytes(self, tokens: int) -> int:
        """Count the copies from which a request resumes: keys and values, and one checkpoint."""
        window = min(tokens, self.window_tokens // STATES_PER_REQUEST) * self.per_window_token
        size = bytes_in(self.kv_bits, tokens * self.per_token + window, self.head_dim)
        return size + self.state // STATES_PER_REQUEST

    def tokens(self, room_bytes: int) -> int:
        """Return the most tokens that fit."""
        lengths = range(PAGE_TOKENS, 1 << 30, PAGE_TOKENS)
        return PAGE_TOKENS * bisect(lengths, room_bytes, key=self.bytes)

    def _region(self, token_bytes: int) -> int:
        """Return the memory for the keys and values of one page, in whole OS pages."""
        size = bytes_in(self.kv_bits, PAGE_TOKENS * token_bytes, self.head_dim)
        return -(-size // OS_PAGE_BYTES_MAX) * OS_PAGE_BYTES_MAX


def cache_share(demand: ModelDemand, lots: LotSet) -> CacheShare:
    """Return the share of the device that computes these lots, and so the shards that they
    carry."""
    full = windowed = state = window = 0
    table, layer_lots = demand.table, (1 << demand.experts) - 1
    for layer, cache in enumerate(demand.caches):
        in_layer = lots >> layer * demand.experts & layer_lots
        own = cache.shards if in_layer else 0
        if 0 < in_layer < layer_lots:
            carriers = shard_carriers(layer, demand.experts, cache.shards, cache.carriers)
            own = sum(any(in_layer >> lot & 1 for lot in each) for each in carriers)
        size = cache.token_bytes * own // cache.shards
        if cache.window:
            windowed += size
        else:
            full += size
        state += STATES_PER_REQUEST * cache.state_bytes * own // cache.shards
        window = max(window, STATES_PER_REQUEST * (cache.window + WINDOW_EXTRA_TOKENS))
    rows = table.token_bytes if table and lots >> table.layer * demand.experts & layer_lots else 0
    dims = {cache.head_dim for cache in demand.caches if cache.head_dim}
    index_dims = {cache.indexer.head_dim for cache in demand.caches if cache.indexer}
    return CacheShare(
        per_token=full,
        per_window_token=windowed,
        window_tokens=window,
        state=state,
        per_position=4 * sum(dims) + rows if lots else 0,
        head_dim=min(dims | index_dims, default=1),
        kv_bits=demand.kv_bits,
    )


def request_sizes(demand: ModelDemand) -> tuple[int, int]:
    """Return the bytes of each token, and those of one state or sliding window, in all layers."""
    share = cache_share(demand, demand.all_lots)
    fixed = share.state + share.per_window_token * share.window_tokens
    return share.per_token, fixed // STATES_PER_REQUEST


def context_tokens(
    model_tokens: int,
    kv_bytes_per_token: int,
    state_bytes: int,
    setting: int,
    memory_bytes: int,
    kv_bits: int = 16,
) -> int:
    """Estimate the context length from `request_sizes` and this device's memory, while there is no
    layout. `setting` is engine.context_tokens, or 0 for as many as fit. It assumes narrow heads,
    whose scales take the most."""
    if setting:
        return min(setting, model_tokens)
    room = int(memory_bytes * CACHE_SHARE) - STATES_PER_REQUEST * state_bytes
    token_bytes = bytes_in(kv_bits, kv_bytes_per_token, head_dim=32)
    fitting = room // max(1, token_bytes)
    return min(model_tokens, SHARED_TOKENS_MAX, max(fitting, TOKENS_MIN))
