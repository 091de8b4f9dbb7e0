"""Describes Gemma 4: the blocks of Gemma 3, with a scale for each layer.

Window layers and full layers have different heads and RoPE; in the latter only the highest
frequencies turn ("proportional"), and the keys serve as values. In the 26B the dense block runs
beside routed experts. `gemma4_edge` has what E2B and E4B add.
"""

from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from coeld.importing.families.family import (
    DENSE,
    Expert,
    Family,
    TensorSource,
    Traits,
    as_shared,
    feed_forward,
    fused_experts,
    tensor,
)
from coeld.importing.families.gemma3 import POST_NORMS, dense_traits
from coeld.importing.families.gemma4_edge import (
    EMBEDDING,
    SHARED_LAYERS,
    layer_embedding,
    read_edge,
    with_edge,
)
from coeld.importing.families.rope import plain_frequencies, read_factors, rounded_rope
from coeld.importing.families.settings import COUNTS, Settings, is_number
from coeld.importing.formats.ollama_gguf import ENCODER_TENSORS
from coeld.store.shape import Attention, Rope, Routing, Shape

NORMS = {
    "attention_post_norm": ("post_attention_layernorm", "post_attention_norm"),
    "shared_norm": ("pre_feedforward_layernorm", "ffn_norm"),
    "shared_post_norm": ("post_feedforward_layernorm_1", "post_ffw_norm_1"),
    "routed_post_norm": ("post_feedforward_layernorm_2", "post_ffw_norm_2"),
    "ffn_post_norm": ("post_feedforward_layernorm", "post_ffw_norm"),
}
TOWERS = "vision_tower", "vision_embedder", "embed_vision", "audio_tower", "embed_audio"
EXPERTS = fused_experts("experts.{}_proj")


def read(settings: Settings, per_layer_input: int = 256) -> Traits:
    """`per_layer_input` is transformers' default for the width of per-layer embeddings."""
    settings.require("use_bidirectional_attention", "", "vision")
    edge = read_edge(settings, per_layer_input)
    common = dense_traits(settings, edge.width)
    window_dim = settings.count("head_dim", "attention.key_length_swa")
    dense = replace(
        common,
        mixers=_mixers(settings, window_dim, edge.tail),
        rope=_rope(settings, window_dim, full=False),
        attention_scale=1.0,
        skipped=(*(f"model.{tower}." for tower in TOWERS), *ENCODER_TENSORS),
    )
    if not settings.flag("enable_moe_block", "", default=bool(settings.value("", "expert_count"))):
        return with_edge(settings, dense, edge)
    settings.require(*EMBEDDING, 0, edge.layer_embedding)
    settings.require(*SHARED_LAYERS, 0)
    return replace(
        dense,
        width=settings.count("moe_intermediate_size", "expert_feed_forward_length"),
        routing=Routing("softmax", renormalise=True),
        top_k_key="top_k_experts",
        shared_width=dense.width,
        ffn_norm=("pre_feedforward_layernorm_2", "pre_ffw_norm_2"),
        router="router.proj",
    )


def _mixers(settings: Settings, window_dim: int, tail: range) -> tuple[Attention, ...]:
    layers = settings.count("num_hidden_layers", "block_count")
    slides = (
        settings.layers_of_type("sliding_attention", "full_attention")
        or settings.per_layer("", "attention.sliding_window_pattern", layers, bool)
        or [(at + 1) % 6 > 0 for at in range(layers)]
    )
    slides[-1] &= settings.gguf  # as transformers does
    heads = settings.count("num_attention_heads", "attention.head_count")
    window = settings.count("sliding_window", "attention.sliding_window")
    for key in "attention.value_length_swa", "rope.dimension_count_swa":
        settings.require("", key, window_dim)
    return tuple(
        Attention(heads, count, window_dim, window, value_norm=True)
        if slides[at]
        else _full(settings, at, heads, count, slides.index(False) if at in tail else at)
        for at, count in enumerate(settings.kv_heads(COUNTS))
    )


def _full(settings: Settings, at: int, heads: int, kv_heads: int, like: int) -> Attention:
    """The tensors of layer `like` show whether it has values of its own."""
    has_values = any(settings.has(f"blk.{like}.attn_{name}.weight") for name in ("v", "qkv"))
    absent = settings.gguf and not has_values
    same = settings.flag("attention_k_eq_v", "", default=absent)
    dim = settings.count("global_head_dim", "attention.key_length", 512)
    fewer = settings.count("num_global_key_value_heads", "", kv_heads)
    sizes = {"head_dim": dim, "num_key_value_heads": fewer if same else kv_heads}
    if (listed := settings.value("per_layer_config", "")) is not None:  # as transformers 5 saves it
        usual = {"head_dim": settings.count("head_dim", ""), "num_key_value_heads": kv_heads}
        sizes = _listed(settings, listed, at, usual)
    dim, kv_heads = sizes.values()
    for key in "attention.value_length", "rope.dimension_count":
        settings.require("", key, dim)
    rope = _rope(settings, dim, full=True)
    return Attention(heads, kv_heads, dim, 0, rope, value_norm=True, keys_as_values=same)


def _listed(settings: Settings, listed: Any, at: int, usual: dict[str, int]) -> dict[str, int]:
    entries = listed.items() if isinstance(listed, dict) else [(at, None)]
    own: Any = next(
        (entry for key, entry in entries if str(key).lstrip("0") == str(at).lstrip("0")), {}
    )
    if (
        not isinstance(own, dict)
        or own.keys() - usual.keys()
        or not all(type(n) is int and n in COUNTS for n in own.values())
    ):
        settings.refuse("per_layer_config", listed)
    return usual | own


def _rope(settings: Settings, dim: int, full: bool) -> Rope:
    if settings.gguf:
        key, theta = ("rope.freq_base", 1e6) if full else ("rope.freq_base_swa", 1e4)
        plain = plain_frequencies(settings.number("", key, theta), dim)
        return rounded_rope(plain / read_factors(settings, dim) if full else plain)
    both = settings.value("rope_parameters", "")
    kind = "full_attention" if full else "sliding_attention"
    own = both.get(kind) if isinstance(both, dict) else None
    rest = dict(own) if isinstance(own, dict) else {}
    theta = rest.pop("rope_theta", None)
    part = rest.pop("partial_rotary_factor", 1) if full else 1
    if rest != {"rope_type": "proportional" if full else "default"} or not (
        is_number(theta) and is_number(part)
    ):
        settings.refuse("rope_parameters", own)
    return rounded_rope(plain_frequencies(theta, dim) * (np.arange(dim // 2) < part * dim // 2))


def layer(settings: Settings, shape: Shape, at: int) -> dict[str, TensorSource]:
    h, one = shape.hidden, partial(tensor, settings)
    names = NORMS if shape.routing else POST_NORMS
    found = {name: one(f"{a}.weight", f"{b}.weight", h) for name, (a, b) in names.items()}
    if shape.routing:
        dense = "ffn_{}.weight" if settings.gguf else "mlp.{}_proj.weight"
        found |= as_shared(feed_forward(dense, h, shape.shared_width))
        found["router_norm"] = one("router.scale", "ffn_gate_inp.scale", h).scaled(h**-0.5)
        found["router.scale"] = one("router.per_expert_scale", "ffn_down_exps.scale", shape.experts)
    if shape.layer_embedding:
        found |= layer_embedding(settings, shape, at)
    return found | {"layer_scale": one("layer_scalar", "layer_output_scale.weight", 1)}


def expert(shape: Shape, traits: Traits, index: int) -> Expert:
    return (EXPERTS if traits.routing else DENSE)(shape, traits, index)


FAMILY = Family("gemma4", "gemma4", read, expert, layer=layer)
UNIFIED = replace(FAMILY, name="gemma4_unified", read=partial(read, per_layer_input=0))
"""Is the 12B, which differs only in how it reads images and audio."""
