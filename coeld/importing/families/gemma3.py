"""Describes the language model of Gemma 3: GeGLU, and norms before and after every block.

Five of six layers have a window and a RoPE base of their own; scaling applies only to the others.
Hugging Face stores norms as w for a factor of 1 + w, and llama.cpp's converter adds the 1.
"""

from dataclasses import replace
from math import pi, sqrt
from typing import Final

from msgspec import structs

from coeld.importing.families.family import (
    DENSE,
    Family,
    TensorSource,
    Traits,
    read_attention,
    tensor,
)
from coeld.importing.families.rope import plain_frequencies, read_rope, rounded_rope
from coeld.importing.families.settings import SIZES, Settings, is_number
from coeld.importing.formats.ollama_gguf import ENCODER_TENSORS
from coeld.store.shape import Activation, Rope, Shape

GEGLU: Final = Activation(alpha=2 * sqrt(2 / pi), cubic=0.044715)
POST_NORMS: Final = {
    "attention_post_norm": ("post_attention_layernorm", "post_attention_norm"),
    "ffn_post_norm": ("post_feedforward_layernorm", "post_ffw_norm"),
}
DEFAULTS: Final = {
    "head_dim": 256,
    "max_position_embeddings": 131_072,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "query_pre_attn_scalar": 256,
    "sliding_window": 4096,
    "vocab_size": 262_208,
}
"""Google's config.json files rely on these defaults of transformers."""
LAYERS_OF_27B: Final = 62
"""GGUF has no key for the scale of attention. Like llama.cpp, coeld recognizes by this the one
model in which it does not follow from the size of a head."""
TOWERS: Final = "vision_tower.", "multi_modal_projector."


def dense_traits(settings: Settings, width: int = 0) -> Traits:
    """Returns what Gemma 3 and 4 have in common. `width` replaces the configuration's."""
    settings.ignore_groups("vision.", "mm.", "audio.")
    settings.require("hidden_activation", "", "gelu_pytorch_tanh")
    settings.require("attention_bias", "", False)
    capping = "final_logit_softcapping", "final_logit_softcapping"
    return Traits(
        qk_norm="head",
        embedding_scale=sqrt(settings.count("hidden_size", "embedding_length")),
        activation=GEGLU,
        width=width or settings.count("intermediate_size", "feed_forward_length"),
        post_norms=True,
        logit_cap=settings.number(*capping) if settings.value(*capping) else 0.0,
        ffn_norm=("pre_feedforward_layernorm", "ffn_norm"),
    )


def read(settings: Settings) -> Traits:
    settings.assume(DEFAULTS)
    settings.ignore("cache_implementation _sliding_window_pattern")
    settings.require("use_bidirectional_attention", "", False)
    traits, attention = dense_traits(settings), read_attention(settings)
    dim, windows = attention.head_dim, _windows(settings)
    settings.require("", "rope.dimension_count", dim)
    full_rope = read_rope(settings, dim, 1e6, layer_type="full_attention")
    settings.scaled_context = 0  # the declared length already includes the scaling
    window_rope = _window_rope(settings, dim)
    per_head = settings.count("hidden_size", "embedding_length") // attention.heads
    usual = per_head if len(windows) == LAYERS_OF_27B else dim
    return replace(
        traits,
        mixers=tuple(
            structs.replace(attention, window=size, rope=None if size else full_rope)
            for size in windows
        ),
        rope=window_rope,
        attention_scale=settings.number("query_pre_attn_scalar", "", usual) ** -0.5,
        norm_offset=1.0,
        skipped=(*TOWERS, *(f"model.{tower}" for tower in TOWERS), *ENCODER_TENSORS),
    )


def _windows(settings: Settings) -> list[int]:
    """Returns each layer's window, or 0. The pattern is a period, or a flag for each layer."""
    layers = settings.count("num_hidden_layers", "block_count")
    size = settings.count("sliding_window", "attention.sliding_window", 0, SIZES)
    pattern = "sliding_window_pattern", "attention.sliding_window_pattern"
    slides = settings.layers_of_type("sliding_attention", "full_attention")
    if isinstance(settings.value(*pattern), list):
        slides = slides or settings.per_layer(*pattern, layers, bool)
    slides = slides or [(at + 1) % settings.count(*pattern, 6) > 0 for at in range(layers)]
    return [size if each else 0 for each in slides]


def _window_rope(settings: Settings, dim: int) -> Rope:
    theta = settings.number("rope_local_base_freq", "rope.freq_base_swa", 1e4)
    if both := settings.value("rope_parameters", ""):
        own = both.get("sliding_attention")
        rest = dict(own) if isinstance(own, dict) else {}
        theta = rest.pop("rope_theta", theta)
        if rest != {"rope_type": "default"} or not is_number(theta):
            settings.refuse("rope_parameters", both)
    return rounded_rope(plain_frequencies(theta, dim))


def layer(settings: Settings, shape: Shape, _at: int) -> dict[str, TensorSource]:
    norms = {
        name: tensor(settings, f"{in_folder}.weight", f"{in_gguf}.weight", shape.hidden)
        for name, (in_folder, in_gguf) in POST_NORMS.items()
    }
    return norms if settings.gguf else {name: s.then(lambda w: w + 1) for name, s in norms.items()}


FAMILY = Family("gemma3", "gemma3", read, DENSE, layer=layer)
