"""Fills and inspects a KV cache without running a model."""

from types import SimpleNamespace

import numpy as np

from coeld.engine.model.kv_cache import kv_cache, page_format
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page_format import OS_PAGE
from tests.harness.shapes import shape

MODELS = "Qwen3-30B-A3B", "gpt-oss-20b", "Granite-3-1B-A400M", "Gemma-4-26B-A4B", "Qwen3.6-35B-A3B"


def share_of(kv: KVCache, manifest, layers=slice(None)):
    shards = np.zeros((manifest.shape.layers, manifest.shards), np.bool_)
    shards[layers] = True
    return kv.formats[16].share(shards)


def slots(page):
    return page.memory[page.format.for_kernels[1] // OS_PAGE].view(np.int64)


def write(kv: KVCache, table, keys: list[int], position: int) -> None:
    """What the kernels do."""
    kv.extend(table, position, keys[position:])
    for at in range(position, len(keys)):
        page, offset = table.pages[at // PAGE_TOKENS], at % PAGE_TOKENS
        slots(page)[offset] = hash(tuple(keys[: at + 1]))
        np.maximum(page.filled[:, :-1], offset + 1, out=page.filled[:, :-1])


def pages_below(page) -> list:
    return [each for child in page.children for each in (child, *pages_below(child))]


def all_counted(kv) -> bool:
    pages = [page for root in kv._roots.values() for page in pages_below(root)]
    copies = [copy for prefix in kv.copies._prefixes.values() for copy in prefix.copies]
    is_held = kv.has_state and kv._holders
    return kv.bytes == sum(each.bytes for each in pages + copies) and not is_held


def use_os_page(monkeypatch, size: int) -> None:
    for module in (page_format, kv_cache):
        monkeypatch.setattr(module, "OS_PAGE", size)
    monkeypatch.setattr("coeld.engine.model.kv_cache.page.OS_PAGE", size)


def manifest_of(name: str) -> SimpleNamespace:
    """As much of a full-size model's manifest as the cache reads."""
    known = shape(name)
    demand = known.quantized_demand("Q4_0")
    return SimpleNamespace(
        demand=demand,
        shape=SimpleNamespace(
            layers=demand.layers,
            tail_start=known.stored.tail_start,
            experts=demand.experts,
            hidden=demand.hidden,
            residual_width=demand.residual_width,
        ),
        layers=[SimpleNamespace(mixer=mixer) for mixer in known._mixers],
        caches=demand.caches,
        shards=demand.shards,
        saved_input_bytes=demand.hidden * 5 // 4,
        ngram_token_bytes=0,
        state_bytes=demand.state_bytes,
        kv_bits=16,
    )
