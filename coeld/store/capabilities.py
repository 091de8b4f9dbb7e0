"""Describes a chat model for listings: what it can do, and how many weights it has. Pure."""

import re
from collections import Counter
from typing import Final

from coeld.store.manifest import Manifest
from coeld.store.shape import expert_matrices, matrix_form, trunk_matrices

THINKING: Final = {"<think>": "</think>", "[THINK]": "[/THINK]", "<|channel>": "<channel|>"}
"""Opening and closing markers of reasoning."""
CHANNEL: Final = "<|channel|>"
THINKING_SWITCH: Final = re.compile(r"\b(enable_thinking|reasoning_effort|if thinking *-?%)")
FIM_MARKS: Final = (
    ("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"),
    ("<fim_prefix>", "<fim_suffix>", "<fim_middle>"),
)
"""What precedes the prefix, the suffix and the middle: Granite 4 and Qwen; Granite 3."""


def can_think(template: str) -> bool:
    """Whether a model with this chat template can reason before it answers."""
    return any(sign in template for sign in (*THINKING, CHANNEL))


def can_switch_thinking(template: str) -> bool:
    """Whether a request can turn reasoning off, or at least down, with this chat template."""
    return can_think(template) and bool(THINKING_SWITCH.search(template))


def can_insert(tokenizer: bytes) -> bool:
    """Whether a tokenizer's file has fill-in-the-middle tokens. Parsing it takes up to 400 MB."""
    return any(all(f'"{mark}"'.encode() in tokenizer for mark in marks) for marks in FIM_MARKS)


def parameter_count(manifest: Manifest) -> int:
    """Count the weights of a model's matrices, without a vision encoder or an n-gram table."""
    shape = manifest.shape
    count = shape.vocab * shape.hidden * (1 if manifest.tied else 2)
    for layer in range(shape.layers):
        count += sum(n * k for _, n, k in trunk_matrices(shape, layer=layer))
        count += shape.routed * shape.hidden if shape.routes(layer) else 0
    for layer in range(shape.dense_layers, shape.layers):
        count += shape.experts * sum(n * k for _, n, k in expert_matrices(shape.of_layer(layer)))
    return count


def quantization(manifest: Manifest) -> str:
    """Name the most common format of the experts: a GGUF type, Q<bits> or F32."""
    copies = Counter(id(ref.tensors) for ref in manifest.expert_blobs() if not ref.empty)
    shape, ref = max(manifest.shaped_experts(), key=lambda kind: copies[id(kind[1].tensors)])
    if ref.empty:
        return ""
    name, n, k = expert_matrices(shape, ref.tiled)[0]
    bits = matrix_form(ref, name, n, k).bits
    return ref.tensors[f"{name}.w"].layout or ("F32" if bits == 32 else f"Q{bits}")
