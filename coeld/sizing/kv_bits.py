"""Decides the precision of a model's KV cache, for `engine.kv_cache_bits`. Pure."""

from typing import Final, Literal

KvBits = Literal["auto", 8, 16]

MEASURED: Final = "llama", "idefics3", "granitemoe"
"""Trained models of these families lose little with 8 bits; SmolVLM's language model is a Llama.
Dense Granite loses more (docs/quantization.md)."""
REPORTED: Final = "qwen3", "qwen3_moe", "qwen3_next", "qwen3_5", "qwen3_5_moe"
"""Others report a small loss for Qwen3 to 3.6, but a large one for Gemma 4 and gpt-oss."""


def family_kv_bits(family: str) -> Literal[8, 16]:
    """Return what "auto" means for a family."""
    return 8 if family in MEASURED + REPORTED else 16


def chosen_kv_bits(setting: KvBits, automatic: int) -> int:
    return automatic if setting == "auto" else setting


def bytes_in(kv_bits: int, size: int, head_dim: int) -> int:
    """Convert a `size` of keys and values in 16 bits. In 8, each also has a float32 scale."""
    return size * (head_dim + 4) // (2 * head_dim) if size and kv_bits == 8 else size
