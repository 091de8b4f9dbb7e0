"""Qwen3.5 and 3.6, dense and MoE: gated delta nets, with gated attention in every fourth layer.

RoPE turns a part of each head; its three position axes are the same for text. Hugging Face stores
norms as w for a factor of 1 + w, and a delta net's value heads grouped by key head. llama.cpp's
converter adds the 1 and reorders the heads, and models here are as it writes them.
"""

from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from coeld.common.store.shape import TAPS_MAX, DeltaNet, Rope, Routing, Shape
from coeld.importing.families import qwen2_moe
from coeld.importing.families.family import (
    DENSE,
    Expert,
    Family,
    Source,
    Traits,
    fused_experts,
    read_attention,
)
from coeld.importing.families.qwen3_moe import EXPERTS
from coeld.importing.families.rope import read_rope
from coeld.importing.families.settings import Settings, is_number

AXES = frozenset(("mrope_section", "mrope_interleaved", "partial_rotary_factor"))


def read(settings: Settings) -> Traits:
    width = settings.count("intermediate_size", "feed_forward_length")
    return _traits(settings, width)


def read_moe(settings: Settings) -> Traits:
    settings.ignore("intermediate_size")
    settings.require("norm_topk_prob", "", True)
    shared = "shared_expert_intermediate_size", "expert_shared_feed_forward_length"
    return replace(
        _traits(settings, settings.count("moe_intermediate_size", "expert_feed_forward_length")),
        routing=Routing("softmax", renormalise=True),
        experts=settings.count("num_experts", "expert_count"),
        top_k=settings.count("num_experts_per_tok", "expert_used_count"),
        shared_width=settings.count(*shared),
        shared_score=True,
        packed=any(
            name.endswith("0.mlp.experts.down_proj") and "mtp." not in name
            for name in settings.checkpoint.tensors
        ),
    )


def _traits(settings: Settings, width: int) -> Traits:
    settings.ignore(
        "mamba_ssm_dtype mtp_num_hidden_layers mtp_use_dedicated_embeddings rope.dimension_sections"
    )
    settings.require("attn_output_gate", "", True)
    settings.require("output_gate_type", "", "swish")
    settings.require("attention_bias", "", False)
    blocks = settings.count("num_hidden_layers", "block_count")
    drafts = (
        settings.count("", "nextn_predict_layers")
        if settings.value("", "nextn_predict_layers")
        else 0
    )
    interval = settings.count("full_attention_interval", "full_attention_interval", 4)
    recurrent = (
        settings.layers_of_type("linear_attention", "full_attention")
        or settings.per_layer("", "attention.recurrent_layers", blocks, bool)
        or [(layer + 1) % interval > 0 for layer in range(blocks)]
    )
    if drafts >= blocks:
        settings.bad("", "nextn_predict_layers", drafts)
    attention, delta = structs.replace(read_attention(settings), gated=True), _delta_net(settings)
    draft_blocks = (f"blk.{layer}." for layer in range(blocks - drafts, blocks))
    return Traits(
        mixers=tuple(delta if each else attention for each in recurrent[: blocks - drafts]),
        rope=_rope(settings, attention.head_dim),
        qk_norm="head",
        width=width,
        norm_offset=1.0,
        ffn_norm=("post_attention_layernorm", "post_attention_norm"),
        skipped=("mtp.", "model.mtp.", "model.visual.", *draft_blocks),
    )


def _delta_net(settings: Settings) -> DeltaNet:
    heads = settings.count("linear_num_value_heads", "ssm.time_step_rank")
    dim = settings.count("linear_key_head_dim", "ssm.state_size")
    settings.require(
        "linear_value_head_dim", "ssm.inner_size", dim * (heads if settings.gguf else 1)
    )
    taps = settings.count("linear_conv_kernel_dim", "ssm.conv_kernel")
    if not 1 < taps <= TAPS_MAX:
        settings.bad("linear_conv_kernel_dim", "ssm.conv_kernel", taps)
    return DeltaNet(settings.count("linear_num_key_heads", "ssm.group_count"), heads, dim, taps)


def _rope(settings: Settings, head_dim: int) -> Rope:
    parameters, part = (
        settings.value("rope_parameters", ""),
        settings.number("partial_rotary_factor", "", 0.25),
    )
    if isinstance(parameters, dict):
        part = parameters.get("partial_rotary_factor", part)
    if not is_number(part) or part > 1:
        settings.bad("partial_rotary_factor", "", part)
    rotated = settings.count("", "rope.dimension_count", int(head_dim * part))
    return read_rope(settings, rotated, 10_000.0, read=AXES)


def layer(settings: Settings, shape: Shape, at: int) -> dict[str, Source]:
    if not isinstance(mixer := shape.mixer(at), DeltaNet):
        return {}
    return (
        _in_gguf(settings, mixer, shape.hidden, at)
        if settings.gguf
        else _in_folder(mixer, shape.hidden)
    )


def _in_gguf(settings: Settings, mixer: DeltaNet, h: int, at: int) -> dict[str, Source]:
    heads, values = mixer.value_heads, mixer.value_heads * mixer.head_dim

    def pair(joined: str, first: tuple[str, int], second: tuple[str, int]) -> list[Source]:
        """Newer files of dense models join the rows of two matrices."""
        if not settings.has(f"blk.{at}.{joined}.weight"):
            return [Source(f"{name}.weight", (rows, h)) for name, rows in (first, second)]
        both, end = Source(f"{joined}.weight", (first[1] + second[1], h)), first[1]
        return [both.then(lambda rows: rows[:end]), both.then(lambda rows: rows[end:])]

    qkv, z = pair("attn_qkv_gate", ("attn_qkv", mixer.channels), ("attn_gate", values))
    beta, alpha = pair("ssm_beta_alpha", ("ssm_beta", heads), ("ssm_alpha", heads))
    return {
        "in": qkv,
        "z": z,
        "o": Source("ssm_out.weight", (h, values)),
        "alpha": alpha,
        "beta": beta,
        "taps": Source("ssm_conv1d.weight", (mixer.channels, mixer.taps), change=np.transpose),
        "decay": Source("ssm_a", (heads,)),
        "decay_bias": Source("ssm_dt.bias", (heads,)),
        "head_norm": Source("ssm_norm.weight", (mixer.head_dim,)),
    }


def _in_folder(mixer: DeltaNet, h: int) -> dict[str, Source]:
    heads, values = mixer.value_heads, mixer.value_heads * mixer.head_dim
    order, after_keys = (
        partial(reordered, mixer),
        partial(reordered, mixer, first=mixer.channels - values),
    )

    def source(name: str, *shape: int) -> Source:
        return Source(f"linear_attn.{name}", shape)

    taps = source("conv1d.weight", mixer.channels, 1, mixer.taps)
    return {
        "in": source("in_proj_qkv.weight", mixer.channels, h).then(after_keys),
        "z": source("in_proj_z.weight", values, h).then(order),
        "o": source("out_proj.weight", h, values).then(lambda w: order(w.T).T),
        "alpha": source("in_proj_a.weight", heads, h).then(order),
        "beta": source("in_proj_b.weight", heads, h).then(order),
        "taps": taps.then(lambda w: after_keys(w[:, 0]).T),
        "decay": source("A_log", heads).then(decay_of).then(order),
        "decay_bias": source("dt_bias", heads).then(order),
        "head_norm": source("norm.weight", mixer.head_dim),
    }


def decay_of(a_log: NDArray[Any]) -> NDArray[Any]:
    return np.asarray(-np.exp(a_log, dtype="f8"), "f4")


def reordered(mixer: DeltaNet, rows: NDArray[Any], first: int = 0) -> NDArray[Any]:
    """The value heads from row `first` on: from (key head, its value head) to the transpose."""
    heads = rows[first:].reshape(mixer.key_heads, mixer.value_heads // mixer.key_heads, -1)
    return np.concatenate([rows[:first], heads.swapaxes(0, 1).reshape(rows[first:].shape)])


def expert(h: int, traits: Traits, index: int) -> Expert:
    return (fused_experts("mlp.experts.") if traits.packed else EXPERTS)(h, traits, index)


FAMILY = Family("qwen3_5", "qwen35", read, DENSE, layer=layer)
MOE = Family("qwen3_5_moe", "qwen35moe", read_moe, expert, qwen2_moe.shared, layer)
