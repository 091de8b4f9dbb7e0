"""What the tiny checkpoint of Gemma 4 E2B and E4B adds to those of lab/models/tiny_hybrids.py.

It has E2B's wider tail, and E4B's two KV heads. Each kind of attention occurs twice before the
tail, so that it matters whose cache is read.
"""

from typing import Any

from lab.models.tiny_checkpoints import Arrays, _Draw
from lab.models.tiny_configs import HIDDEN, VOCAB

LAYERS, TAIL_START, EMBEDDING, WIDTH = 7, 4, 32, 256
FULL = 1, 3, 6
CONFIG = {
    "attention_k_eq_v": False,
    "hidden_size_per_layer_input": EMBEDDING,
    "intermediate_size": WIDTH,
    "layer_types": [f"{'full' if at in FULL else 'sliding'}_attention" for at in range(LAYERS)],
    "num_global_key_value_heads": None,
    "num_hidden_layers": LAYERS,
    "num_kv_shared_layers": LAYERS - TAIL_START,
    "use_bidirectional_attention": None,
    "use_double_wide_mlp": True,
    "vocab_size_per_layer_input": VOCAB,
}


def layer(draw: _Draw, _config: dict[str, Any], at: int) -> Arrays:
    dim, in_tail = 64 if at in FULL else 32, at >= TAIL_START
    width = WIDTH * (1 + in_tail)
    sizes = {
        "self_attn.q_proj": (4 * dim, HIDDEN),
        **{f"self_attn.{part}_proj": (2 * dim, HIDDEN) for part in "kv" if not in_tail},
        "self_attn.o_proj": (HIDDEN, 4 * dim),
        **{f"mlp.{part}_proj": (width, HIDDEN) for part in ("gate", "up")},
        "mlp.down_proj": (HIDDEN, width),
        "per_layer_input_gate": (EMBEDDING, HIDDEN),
        "per_layer_projection": (HIDDEN, EMBEDDING),
    }
    found = {name: draw.matrix(*size, 1.2) for name, size in sizes.items()}
    for part in "q" if in_tail else "qk":
        found[f"self_attn.{part}_norm"] = draw.around(0.55, 0.1, dim)
    for name in "input_layernorm", "pre_feedforward_layernorm":
        found[name] = draw.around(1.0, 0.2, HIDDEN)
    for name in "attention_layernorm", "feedforward_layernorm", "per_layer_input_norm":
        found[f"post_{name}"] = draw.around(0.25, 0.05, HIDDEN)
    named = {f"{name}.weight": value for name, value in found.items()}
    return named | {"layer_scalar": draw.around(0.9, 0.05, 1)}


def ends(draw: _Draw, root: str) -> Arrays:
    """The projection is so small that its norm's epsilon matters."""
    found = {
        "embed_tokens_per_layer": draw.around(0.0, EMBEDDING**-0.5, VOCAB, LAYERS * EMBEDDING),
        "per_layer_model_projection": draw.matrix(LAYERS * EMBEDDING, HIDDEN, 0.03),
        "per_layer_projection_norm": draw.around(1.0, 0.2, EMBEDDING),
    }
    return {f"{root}{name}.weight": value for name, value in found.items()}
