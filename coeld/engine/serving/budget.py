"""Decides how much memory the KV cache may take, and how long a request may therefore be.

Weights come first. The KV cache gets what is still available to this process, in its control
group if it has one, less the buffers of a batch and the mapped head. Where experts are offloaded,
it may take up to half of their pool.

While another device is away, the longest conversation comes before the experts: a *survivor* keeps
it, with the shards that it has taken over, and offloads the experts that no longer fit. When the
device is back, that lasts until those shards have moved to the disk
(coeld.engine.model.kv_cache.spill).
"""

from collections.abc import Sequence
from typing import Final

from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.model.kv_cache.page import Prefix
from coeld.engine.model.kv_cache.page_format import OS_PAGE, PageFormat
from coeld.engine.model.offload.offloader import Offloader
from coeld.engine.serving.text.tokenizer import Context
from coeld.host.memory import default_budget_bytes, read_memory
from coeld.sizing.context import (
    CACHE_SHARE,
    PAGE_TOKENS,
    SHARED_TOKENS_MAX,
    SURVIVOR_SHARE,
    context_tokens,
    request_sizes,
)
from coeld.sizing.facts import (
    BATCH_TOKENS_MAX,
    ENGINE_BYTES,
    STATES_PER_REQUEST,
    TOKENIZER_PEAK_BYTES,
    WORKER_BYTES,
    ModelDemand,
    buffer_bytes,
)
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.store.manifest import Manifest
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.layout import Layout
from coeld.wire.routes import RouteTable

PAGES_MIN: Final = 4
"""The KV cache may have this many pages, however little memory is available."""
ORDINARY_TOKENS: Final = 2048
GROWTH_PAGES: Final = 2 * BATCH_TOKENS_MAX // PAGE_TOKENS
"""A survivor keeps room for a conversation to grow by this much until it measures again."""


def is_survivor(kv: KVCache, table: RouteTable | None) -> bool:
    """Return whether a device is away. The sequences show that before the route table does."""
    if table is None or table.layout is None:
        return False
    is_away = table.layout.awaited or (table.absent - table.slow) & table.layout.holders
    return bool(is_away or kv.needed_shards & ~kv.computed_shards)


def share_memory(
    kv: KVCache,
    offloader: Offloader,
    manifest: Manifest,
    mapped_bytes: int,
    setting_bytes: int,
    survives: bool = False,
) -> None:
    """Measure anew, and evict what is too much. `setting_bytes` is engine.kv_cache_mb, or 0."""
    memory = read_memory()
    spare = memory.available_bytes - mapped_bytes - buffer_bytes(manifest.shape)
    shared = kv.bytes + offloader.bytes + spare
    cached_max = setting_bytes or int(memory.total_bytes * CACHE_SHARE)
    kept = most = 0
    if survives or kv.kept_bytes:
        free = shared - offloader.expert_bytes
        usual = min(cached_max, free if free > 0 else shared // 2)
        if kept := _kept_bytes(kv, usual, survives):
            most = int(SURVIVOR_SHARE * offloader.yieldable_bytes(shared))
            kept = min(kept, max(most, free), setting_bytes or kept)
    limit = max(shared - offloader.limit(shared, kept), _least_bytes(kv.formats[16]))
    if most > limit:  # only the kept conversation and running requests displace experts
        cached_max, limit = min(cached_max, limit), most
    kv.kept_bytes, kv.cached_bytes_max = kept, cached_max
    kv.limit_bytes = min(limit, setting_bytes or limit)
    kv.trim()


def _kept_bytes(kv: KVCache, usual_bytes: int, survives: bool) -> int:
    """Return what the KV cache takes before the experts. If that exceeds its usual room, all that
    this device does not compute goes to the disk, and is kept until it has arrived."""
    path, spill = kv.copies.longest(), kv.copies.spill
    pages = max(_pages_bytes(kv, path), kv.pinned_bytes())
    copies = sum(copy.bytes for prefix in path for copy in prefix.copies)
    if spill and pages + copies > usual_bytes and spill.move(path):
        return pages + copies
    return pages if survives else 0


def _pages_bytes(kv: KVCache, path: Sequence[Prefix]) -> int:
    """Return the memory for a conversation's pages once they have all shards that this device
    computes, or for the longest open sequence."""
    longest = max(kv.tables, key=lambda table: table.wanted_pages, default=None)
    count = max(len(path), longest.wanted_pages if longest else 0)
    if not count:
        return 0
    fmt = longest.share.format if longest and count > len(path) else path[0].format
    share = fmt.share(fmt.as_array(kv.needed_shards))
    pages = [page for prefix in path if (page := prefix.page)]
    masks = {order: share.within(order).kv for order in {page.order for page in pages}}
    found = sum((page.resident | masks[page.order]).bit_count() for page in pages)
    found += (count + GROWTH_PAGES - len(pages)) * share.kv.bit_count()
    state_pages = -(-fmt.window // PAGE_TOKENS) + GROWTH_PAGES if fmt.window else 1
    return OS_PAGE * (found + (STATES_PER_REQUEST + 1) * state_pages * share.state.bit_count())


def lacks_kv_memory(kv: KVCache, kv_bits: int, context_tokens: int, setting_bytes: int) -> bool:
    """Return whether a lack of memory, not the setting, leaves no room for an ordinary prompt."""
    fmt, pages = kv.formats[kv_bits], min(context_tokens, ORDINARY_TOKENS) // PAGE_TOKENS
    needed = pages * fmt.share(fmt.as_array(kv.computed_shards)).kv.bit_count() * OS_PAGE
    return kv.limit_bytes < min(needed, setting_bytes or needed)


def _least_bytes(fmt: PageFormat) -> int:
    """Return the size of PAGES_MIN pages; with recurrent layers, also of one state and saved
    inputs."""
    state = fmt.saved - fmt.states
    if not state or fmt.window:
        return PAGES_MIN * fmt.saved
    return state + PAGES_MIN * (fmt.bytes - state)


def tokenizer_can_wait(manifest: Manifest, options: EngineOptions) -> bool:
    """Return whether the tokenizer may load at the first request: its peak must fit beside the
    weights."""
    room = read_memory().available_bytes
    weights = min(
        options.budget_mb * 1_000_000 or default_budget_bytes(room), manifest.weights_bytes
    )
    peak = TOKENIZER_PEAK_BYTES * manifest.shape.vocab
    return room - weights >= ENGINE_BYTES + WORKER_BYTES + peak


def context_of(demand: ModelDemand, options: EngineOptions, layout: Layout | None) -> Context:
    """Return the longest request: as set, or else as the layout has memory for."""
    setting, bits = options.context_tokens, chosen_kv_bits(options.kv_cache_bits, demand.kv_bits)
    sizes = demand.context_max, *request_sizes(demand)
    pooled = layout.context_tokens[bits == 8] if layout and not setting else 0
    tokens = pooled or context_tokens(*sizes, setting, read_memory().total_bytes, bits)
    if tokens >= demand.context_max:
        ignored = (
            f", which engine.context_tokens = {setting} cannot raise" if setting > tokens else ""
        )
        return Context(demand.context_max, f"the model's own limit{ignored}", "shorten the prompt.")
    if setting:
        why, how = "which engine.context_tokens sets", "raise the setting"
    elif tokens >= SHARED_TOKENS_MAX:
        why, how = "the default limit", "set engine.context_tokens"
    else:
        why, how = "for which the devices have memory", "add a device"
    advice = f"shorten the prompt, or {how} (the model's own limit is {demand.context_max})."
    return Context(tokens, why, advice)
