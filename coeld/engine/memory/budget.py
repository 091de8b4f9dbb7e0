"""How much memory the KV cache may take, and how long a request may therefore be.

Weights come first. The KV cache gets what is still available to this process, in its control
group if it has one, less the buffers of a batch and the mapped head. Where experts are offloaded,
it may take up to half of their pool.
"""

from typing import Final

from coeld.common.context import CACHE_SHARE, SHARED_TOKENS_MAX, context_tokens
from coeld.common.facts import buffer_bytes
from coeld.common.host.memory import read_memory
from coeld.common.store.manifest import Manifest
from coeld.engine.memory.kv_cache import KVCache, PageLayout
from coeld.engine.offload.offloader import Offloader
from coeld.engine.text.tokenizer import Context

PAGES_MIN: Final = 4
"""Of the KV cache, however little memory is available."""


def share_memory(
    kv: KVCache, offloader: Offloader, manifest: Manifest, mapped_bytes: int, setting_bytes: int
) -> None:
    """Measure anew, and evict what is too much. `setting_bytes`: engine.kv_cache_mb, or 0."""
    memory = read_memory()
    spare = memory.available_bytes - mapped_bytes - buffer_bytes(manifest.shape.hidden)
    shared = kv.bytes + offloader.bytes + spare
    limit = max(shared - offloader.limit(shared), _least_bytes(kv.layouts[16]))
    kv.limit_bytes = min(limit, setting_bytes or limit)
    kv.cached_bytes_max = setting_bytes or int(memory.total_bytes * CACHE_SHARE)
    kv.trim()


def _least_bytes(layout: PageLayout) -> int:
    """With recurrent layers also one state, and the saved inputs of those pages."""
    state = layout.saved - layout.states
    if not state or layout.window:
        return PAGES_MIN * layout.saved
    return state + PAGES_MIN * (layout.bytes - state)


def context_of(manifest: Manifest, setting: int, memory_bytes: int, kv_bits: int = 16) -> Context:
    """`setting`: engine.context_tokens, 0 for as many as can be; `memory_bytes`: of this device."""
    sizes = manifest.shape.context_max, manifest.cached_token_bytes, manifest.state_bytes
    tokens = context_tokens(*sizes, setting, memory_bytes, kv_bits)
    most = manifest.shape.context_max if setting else min(sizes[0], SHARED_TOKENS_MAX)
    if tokens < most:
        why = "which engine.context_tokens sets" if setting else "for which this device has memory"
        how = "raise the setting" if setting else "set engine.context_tokens"
        advice = f"shorten the prompt, or {how} (the model's own limit is {most})."
        return Context(tokens, why, advice)
    return Context(most, "the model's own limit", "shorten the prompt.")
