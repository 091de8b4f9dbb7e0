"""Decides how much memory the KV cache may take, and how long a request may therefore be.

Weights come first. The KV cache gets what is still available to this process, in its control
group if it has one, less the buffers of a batch and the mapped head. Where experts are offloaded,
it may take up to half of their pool.
"""

from typing import Final

from coeld.engine.memory.kv_cache import KVCache
from coeld.engine.memory.page_format import PageFormat
from coeld.engine.offload.offloader import Offloader
from coeld.engine.text.tokenizer import Context
from coeld.host.memory import default_budget_bytes, read_memory
from coeld.sizing.context import CACHE_SHARE, SHARED_TOKENS_MAX, context_tokens, request_sizes
from coeld.sizing.facts import ENGINE_BYTES, TOKENIZER_PEAK_BYTES, ModelDemand, buffer_bytes
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.store.manifest import Manifest
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.layout import Layout

PAGES_MIN: Final = 4
"""The KV cache may have this many pages, however little memory is available."""


def share_memory(
    kv: KVCache, offloader: Offloader, manifest: Manifest, mapped_bytes: int, setting_bytes: int
) -> None:
    """Measure anew, and evict what is too much. `setting_bytes` is engine.kv_cache_mb, or 0."""
    memory = read_memory()
    spare = memory.available_bytes - mapped_bytes - buffer_bytes(manifest.shape)
    shared = kv.bytes + offloader.bytes + spare
    limit = max(shared - offloader.limit(shared), _least_bytes(kv.formats[16]))
    kv.limit_bytes = min(limit, setting_bytes or limit)
    kv.cached_bytes_max = setting_bytes or int(memory.total_bytes * CACHE_SHARE)
    kv.trim()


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
    return room - weights >= ENGINE_BYTES + TOKENIZER_PEAK_BYTES * manifest.shape.vocab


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
