"""Tiny checkpoints of the families whose layers differ, as lab/models/tiny_checkpoints.py makes
those of the others: with the hub's names, and every mechanism away from its default.

Most have three layers and eight experts or slices, so that lab/engines/span_devices.py runs them.
"""

import json
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from lab.models import tiny_edge
from lab.models.tiny_checkpoints import Arrays, Stored, _Draw, write_shards, write_tokenizer
from lab.models.tiny_configs import HIDDEN, LOGITS, VOCAB

LENGTH = 2100
ROWS = np.array([*range(56), *range(56, LENGTH - 24, 29), *range(LENGTH - 24, LENGTH)])
"""The tokens whose golden logits are stored."""
COMMON = {
    "vocab_size": VOCAB,
    "hidden_size": HIDDEN,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
QWEN = COMMON | {
    "attn_output_gate": True,
    "head_dim": 64,
    "layer_types": ["linear_attention", "full_attention", "linear_attention"],
    "linear_conv_kernel_dim": 4,
    "linear_key_head_dim": 64,
    "linear_value_head_dim": 64,
    "linear_num_key_heads": 4,
    "mtp_num_hidden_layers": 1,
    "rms_norm_eps": 1e-4,
    "rope_parameters": {
        "mrope_interleaved": True,
        "mrope_section": [3, 3, 2],
        "partial_rotary_factor": 0.25,
        "rope_theta": 50000,
        "rope_type": "default",
    },
}
LFM = COMMON | {
    "conv_L_cache": 3,
    "conv_bias": False,
    "layer_types": ["conv", "full_attention", "conv"],
    "norm_eps": 0.01,
    "rope_parameters": {"rope_theta": 200000.0, "rope_type": "default"},
    "tie_word_embeddings": True,
}
ROUTED = {"num_experts": 8, "moe_intermediate_size": 64}
GEMMA = (
    COMMON
    | ROUTED
    | {
        "attention_k_eq_v": True,
        "enable_moe_block": True,
        "final_logit_softcapping": 12.0,
        "global_head_dim": 64,
        "head_dim": 32,
        "hidden_activation": "gelu_pytorch_tanh",
        "hidden_size_per_layer_input": 0,
        "intermediate_size": 192,
        "layer_types": ["sliding_attention", "sliding_attention", "full_attention"],
        "num_global_key_value_heads": 1,
        "num_kv_shared_layers": 0,
        "rms_norm_eps": 1e-6,
        "rope_parameters": {
            "full_attention": {
                "partial_rotary_factor": 0.25,
                "rope_theta": 1e5,
                "rope_type": "proportional",
            },
            "sliding_attention": {"rope_theta": 5000.0, "rope_type": "default"},
        },
        "sliding_window": 24,
        "tie_word_embeddings": True,
        "top_k_experts": 3,
        "use_bidirectional_attention": "vision",
    }
)


def golden_tokens() -> np.ndarray:
    return (np.random.PCG64(99).random_raw(LENGTH) % np.uint64(VOCAB)).astype(np.int64)


def _multimodal(name: str, architecture: str, text: dict[str, Any], tied: bool) -> dict[str, Any]:
    return {
        "model_type": name,
        "architectures": [f"{architecture}ForConditionalGeneration"],
        "text_config": text | {"model_type": f"{name}_text", "tie_word_embeddings": tied},
        "tie_word_embeddings": tied,
        "image_token_id": 270,
    }


QWEN_MOE = QWEN | ROUTED | {"num_experts_per_tok": 2, "shared_expert_intermediate_size": 128}
LFM_MOE = LFM | ROUTED | {"num_experts_per_tok": 3, "num_dense_layers": 1, "use_expert_bias": True}
NOT_IN_NEXT = "attn_output_gate", "layer_types", "mtp_num_hidden_layers", "rope_parameters"
HYBRIDS: dict[str, dict[str, Any]] = {
    "qwen3_5": _multimodal(
        "qwen3_5", "Qwen3_5", QWEN | {"linear_num_value_heads": 12, "intermediate_size": 1024}, True
    ),
    "qwen3_5_moe": _multimodal(
        "qwen3_5_moe", "Qwen3_5Moe", QWEN_MOE | {"linear_num_value_heads": 8}, False
    ),
    "lfm2": {
        **LFM,
        "model_type": "lfm2",
        "architectures": ["Lfm2ForCausalLM"],
        "block_ff_dim": 1400,
        "block_auto_adjust_ff_dim": True,
        "block_ffn_dim_multiplier": 1.0,
        "block_multiple_of": 256,
    },
    "lfm2_moe": {
        **LFM_MOE,
        "model_type": "lfm2_moe",
        "architectures": ["Lfm2MoeForCausalLM"],
        "intermediate_size": 320,
        "norm_topk_prob": True,
        "routed_scaling_factor": 1.0,
    },
    "gemma4": _multimodal("gemma4", "Gemma4", GEMMA, True),
    "qwen3_next": {
        **{key: value for key, value in QWEN_MOE.items() if key not in NOT_IN_NEXT},
        "model_type": "qwen3_next",
        "architectures": ["Qwen3NextForCausalLM"],
        "decoder_sparse_step": 1,
        "full_attention_interval": 2,
        "intermediate_size": 320,
        "linear_num_value_heads": 12,
        "mlp_only_layers": [],
        "norm_topk_prob": True,
        "num_experts_per_tok": 3,
        "partial_rotary_factor": 0.25,
        "rope_scaling": None,
        "rope_theta": 50000,
        "tie_word_embeddings": False,
        "use_sliding_window": False,
    },
    "minicpm5_moe": {
        **COMMON,
        "model_type": "minicpm5_moe",
        "architectures": ["MiniCPM5MoEForCausalLM"],
        "first_k_dense_replace": 1,
        "head_dim": 64,
        "intermediate_size": 320,
        "moe_intermediate_size": 64,
        "n_routed_experts": 8,
        "n_shared_experts": 2,
        "num_experts_per_tok": 3,
        "rms_norm_eps": 0.01,
        "rope_theta": 300000,
        "routed_scaling_factor": 2.5,
        "tie_word_embeddings": False,
        "use_gated_attention": True,
    },
}
END_OF_TEXT = int(golden_tokens()[20])
"""Qwen4's n-grams end at this token, which is among those whose golden logits are stored."""
STREAMS = {"hc_count": 4, "hc_lowrank": 64, "linear_num_value_heads": 8, "indexer_kv_heads": 1}
INDEXER = {"indexer_n_heads": 4, "indexer_head_dim": 32, "indexer_compress_ratio": 4}
NGRAMS = {
    "eos_token_id": [END_OF_TEXT, 2],
    "heads_per_ngram": 2,
    "layer_types": ["linear_attention", "linear_attention", "full_attention"],
    "make_ngram_vocab_size_divisible_by": 128,
    "ngram_size": 3,
    "ngram_vocab_size_base": 200,
    "ple_conv_kernel_size": 4,
    "ple_embed_dim": HIDDEN,
    "ple_layer_ids": [2],
    "seed": 1234,
    "split_ngram_parts": 4,
}
HEAD_ROWS = 211, 223, 227, 229
"""The first primes from `ngram_vocab_size_base` on."""
HYBRIDS |= {
    "qwen4_moe": _multimodal(
        "qwen4_moe",
        "Qwen4Moe",
        QWEN_MOE
        | STREAMS
        | INDEXER
        | NGRAMS
        | {"indexer_budget": 64, "output_gate_type": "sigmoid"},
        False,
    ),
    "qwen4": _multimodal(
        "qwen4",
        "Qwen4",
        QWEN
        | STREAMS
        | INDEXER
        | {"hc_count": 3, "indexer_budget": 2048, "intermediate_size": 1024},
        True,
    ),
}
NO_EXPERTS = dict.fromkeys((*ROUTED, "top_k_experts")) | {"enable_moe_block": False}
GEMMA3 = COMMON | {
    "head_dim": 64,
    "intermediate_size": 1024,
    "query_pre_attn_scalar": 64,
    "rope_local_base_freq": 5000.0,
    "rope_scaling": {"factor": 8.0, "rope_type": "linear"},
    "sliding_window": 24,
    "sliding_window_pattern": 2,
}
HYBRIDS |= {
    "gemma4_unified": _multimodal(
        "gemma4_unified", "Gemma4Unified", GEMMA | NO_EXPERTS | {"intermediate_size": 1024}, True
    ),
    "gemma3": _multimodal("gemma3", "Gemma3", GEMMA3, True),
    "gemma4_edge": _multimodal("gemma4", "Gemma4", GEMMA | NO_EXPERTS | tiny_edge.CONFIG, True),
}
IN_GGUF = [name for name in HYBRIDS if name not in ("minicpm5_moe", "qwen4")]
"""llama.cpp converts these."""
SKIPPED = {"qwen3_5": "model.visual.pos_embed.weight", "gemma4": "model.vision_tower.std_bias"}


def text_of(name: str) -> dict[str, Any]:
    return HYBRIDS[name].get("text_config", HYBRIDS[name])


def _block(draw: _Draw, names: str, width: int, called=("gate", "up", "down"), gain=0.6) -> Arrays:
    sizes = (width, HIDDEN, 1.2), (width, HIDDEN, 1.2), (HIDDEN, width, gain)
    return {names.format(n): draw.matrix(*size) for n, size in zip(called, sizes, strict=True)}


def _fused(draw: _Draw, at: str, gain: float = 0.6) -> Arrays:
    return {
        at + "gate_up_proj": draw.matrix(8 * 128, HIDDEN, 1.2).reshape(8, 128, HIDDEN),
        at + "down_proj": draw.matrix(8 * HIDDEN, 64, gain).reshape(8, HIDDEN, 64),
    }


def _attention(
    draw: _Draw, q: int, kv: int, inner: int, out: str = "o", gain: float = 0.4
) -> Arrays:
    found = {
        f"self_attn.{n}_proj.weight": draw.matrix(rows, HIDDEN, 1.4)
        for n, rows in zip("qkv", (q, kv, kv), strict=True)
    }
    return found | {f"self_attn.{out}_proj.weight": draw.matrix(HIDDEN, inner, gain)}


def _norms(
    draw: _Draw, names: str, centre: float, size: int = HIDDEN, spread: float = 0.2
) -> Arrays:
    return {f"{name}.weight": draw.around(centre, spread, size) for name in names.split()}


def _delta_net(draw: _Draw, heads: int) -> Arrays:
    """Some heads forget within a few tokens, others within thousands."""
    channels = (8 + heads) * 64
    found = {
        "in_proj_qkv.weight": draw.matrix(channels, HIDDEN, 1.5),
        "in_proj_z.weight": draw.matrix(heads * 64, HIDDEN, 1.2),
        "in_proj_a.weight": draw.matrix(heads, HIDDEN, 1.0),
        "in_proj_b.weight": draw.matrix(heads, HIDDEN, 1.0),
        "conv1d.weight": draw.around(0.0, 0.6, channels, 1, 4),
        "A_log": draw.around(0.0, 0.3, heads) - np.arange(heads, dtype=np.float32) % 7,
        "dt_bias": draw.around(-1.0, 1.0, heads),
        "norm.weight": draw.around(1.0, 0.2, 64),
        "out_proj.weight": draw.matrix(HIDDEN, heads * 64, 0.5),
    }
    return {f"linear_attn.{name}": value for name, value in found.items()}


def _qwen(draw: _Draw, config: dict[str, Any], at: int) -> Arrays:
    found = _norms(draw, "input_layernorm post_attention_layernorm", 0.0)
    if at % 2:
        dim = config["head_dim"]
        found |= _attention(draw, 8 * dim, 2 * dim, 4 * dim, gain=0.8)
        found |= _norms(draw, "self_attn.q_norm self_attn.k_norm", 0.5, dim)
    else:
        found |= _delta_net(draw, config["linear_num_value_heads"])
    if "num_experts" not in config:
        return found | _block(draw, "mlp.{}_proj.weight", config["intermediate_size"])
    found["mlp.gate.weight"] = draw.matrix(8, HIDDEN, 3.0)
    found["mlp.shared_expert_gate.weight"] = draw.matrix(1, HIDDEN, 1.5)
    return (
        found | _fused(draw, "mlp.experts.") | _block(draw, "mlp.shared_expert.{}_proj.weight", 128)
    )


def _qwen_next(draw: _Draw, config: dict[str, Any], at: int) -> Arrays:
    """The weights are random, so their rows may be read as grouped by key head."""
    found = _qwen(draw, config, at)
    for packed, parts in {"qkvz": ("qkv", "z"), "ba": "ba"}.items() if at % 2 == 0 else ():
        rows = [found.pop(f"linear_attn.in_proj_{part}.weight") for part in parts]
        found[f"linear_attn.in_proj_{packed}.weight"] = np.vstack(rows)
    gates, ups = np.split(found.pop("mlp.experts.gate_up_proj"), 2, axis=1)
    experts = {"gate": gates, "up": ups, "down": found.pop("mlp.experts.down_proj")}
    for part, matrices in experts.items():
        found |= {f"mlp.experts.{at}.{part}_proj.weight": w for at, w in enumerate(matrices)}
    return found


def _gates(draw: _Draw, config: dict[str, Any], module: str, inject: bool = True) -> Arrays:
    """The norm makes up for gates of a half on average."""
    count, rank = config["hc_count"], config["hc_lowrank"]
    found = {
        "hc_norm": draw.around(1.0, 0.3, count * HIDDEN),
        "input_mix_weight_down": draw.matrix(rank, count * HIDDEN, 0.6 * count),
        "input_mix_weight_up": draw.matrix(count * HIDDEN, rank, 1.2),
    }
    if inject:
        found["block_inject_weight"] = draw.matrix(count, count * HIDDEN, 0.5 * count)
    return {f"{module}.{name}.weight": value for name, value in found.items()}


def _ngram_table(draw: _Draw, config: dict[str, Any]) -> Arrays:
    """Its multipliers are not those of its seed: a checkpoint's own count."""
    width, embedded = config["hc_count"] * HIDDEN, config["ple_embed_dim"]
    shards = np.split(draw.normal(896, embedded // len(HEAD_ROWS)), config["split_ngram_parts"])
    table = {f"ngram_embedding.shard_{at}.weight": rows for at, rows in enumerate(shards)} | {
        "layer_multipliers": np.array([23703573157769011, 20109073645365017, 8052911324071003]),
        "ngram_heads_vocab_sizes": np.array(HEAD_ROWS),
        "ngram_heads_offsets": np.cumsum([0, *HEAD_ROWS[:-1]]),
    }
    found = {f"ple_embedding.{name}": value for name, value in table.items()} | {
        "key_proj.weight": draw.matrix(width, embedded, 1.0),
        "value_proj.weight": draw.matrix(HIDDEN, embedded, 0.6),
        "conv1d.weight": draw.around(0.0, 0.2, width, 1, config["ple_conv_kernel_size"]),
    }
    found |= _norms(draw, "norm_key norm_query norm_conv", 0.2, width)
    return {f"ple.{name}": value for name, value in found.items()}


def _qwen4(draw: _Draw, config: dict[str, Any], at: int) -> Arrays:
    attends = config["layer_types"][at] == "full_attention"
    found = _qwen(draw, config, attends)
    del found["input_layernorm.weight"], found["post_attention_layernorm.weight"]
    found |= _gates(draw, config, "attn_hyper_connection")
    found |= _gates(draw, config, "mlp_hyper_connection")
    if attends:
        module, dim = "self_attn.indexer", config["indexer_head_dim"]
        rows = (config["indexer_n_heads"] + 1) * dim
        found[f"{module}.index_qk_proj.weight"] = draw.matrix(rows, HIDDEN, 1.0)
        found |= _norms(draw, f"{module}.q_layernorm {module}.k_layernorm", 0.0, dim)
    return found | (_ngram_table(draw, config) if at + 1 in config.get("ple_layer_ids", ()) else {})


def _qwen4_ends(draw: _Draw, config: dict[str, Any], root: str, norm: np.ndarray) -> Arrays:
    """Returns the gates before the head, whose weights lie around `norm`, and the draft head."""
    count, found = config["hc_count"], _gates(draw, config, f"{root}hyper_connection_mixer", False)
    own = f"{root}hyper_connection_mixer.hc_norm.weight"
    found[own] = (found[own] + 1) * np.tile(norm, count) - 1
    layer = _qwen4(draw, config, config["layer_types"].index("full_attention"))
    found |= {f"mtp.layers.0.{name}": value for name, value in layer.items()}
    found |= _gates(draw, config, "mtp.hyper_connection_mixer", False)
    found |= _norms(draw, "mtp.pre_fc_norm_embedding", 0.0)
    found |= _norms(draw, "mtp.pre_fc_norm_hidden", 0.0, count * HIDDEN)
    parts = "embedding", "hidden"
    return found | {f"mtp.fc_{part}.weight": draw.matrix(HIDDEN, HIDDEN, 0.7) for part in parts}


def _lfm(draw: _Draw, config: dict[str, Any], at: int) -> Arrays:
    found, called = _norms(draw, "operator_norm ffn_norm", 1.0), ("w1", "w3", "w2")
    if at % 2:
        found |= _attention(draw, 128, 64, 128, "out")
        found |= _norms(draw, "self_attn.q_layernorm self_attn.k_layernorm", 1.5, 32)
    else:
        found["conv.in_proj.weight"] = draw.matrix(3 * HIDDEN, HIDDEN, 1.0)
        found["conv.conv.weight"] = draw.around(0.0, 0.6, HIDDEN, 1, 3)
        found["conv.out_proj.weight"] = draw.matrix(HIDDEN, HIDDEN, 0.4)
    if at < config.get("num_dense_layers", 3):
        width = config.get("intermediate_size", 1024)
        return found | _block(draw, "feed_forward.{}.weight", width, called)
    found["feed_forward.gate.weight"] = draw.matrix(8, HIDDEN, 1.5)
    found["feed_forward.expert_bias"] = draw.around(0.0, 0.15, 8)
    for expert in range(8):
        found |= _block(draw, f"feed_forward.experts.{expert}.{{}}.weight", 64, called)
    return found


def _minicpm(draw: _Draw, config: dict[str, Any], at: int) -> Arrays:
    found = _norms(draw, "input_layernorm post_attention_layernorm", 1.0)
    found |= _attention(draw, 512, 128, 256, gain=0.8)
    if at < config["first_k_dense_replace"]:
        return found | _block(draw, "mlp.{}_proj.weight", config["intermediate_size"])
    found["mlp.gate.weight"] = draw.matrix(8, HIDDEN, 1.5)
    found["mlp.gate.e_score_correction_bias"] = draw.around(0.0, 0.15, 8)
    for expert in range(8):
        found |= _block(draw, f"mlp.experts.{expert}.{{}}_proj.weight", 64, gain=0.25)
    return found | _block(draw, "mlp.shared_experts.{}_proj.weight", 128)


def _gemma(draw: _Draw, _config: dict[str, Any], at: int) -> Arrays:
    """Its sums are normed, so they may have any size: here from a hundredth to a hundred."""
    dim, gain = 64 if at == 2 else 32, (0.02, 1.0, 100.0)[at]
    found = _attention(draw, 4 * dim, 64, 4 * dim, gain=gain)
    if at == 2:
        del found["self_attn.v_proj.weight"]
    found |= _norms(draw, "self_attn.q_norm self_attn.k_norm", 0.55, dim, 0.1)
    found |= _norms(
        draw, "input_layernorm pre_feedforward_layernorm pre_feedforward_layernorm_2", 1
    )
    found |= _norms(draw, "post_feedforward_layernorm_1 post_feedforward_layernorm_2", 1.0)
    found |= _norms(draw, "post_attention_layernorm post_feedforward_layernorm", 0.35, spread=0.07)
    return found | _fused(draw, "experts.", gain) | _block(draw, "mlp.{}_proj.weight", 192) | {
        "router.proj.weight": draw.matrix(8, HIDDEN, 3.0),
        "router.scale": draw.around(11.0, 2.0, HIDDEN),
        "router.per_expert_scale": draw.around(1.0, 0.3, 8),
        "layer_scalar": draw.around(0.8, 0.05, 1),
    }  # fmt: skip


def _dense_gemma(draw: _Draw, config: dict[str, Any], at: int) -> Arrays:
    unused = "experts.", "router.", "layernorm_"
    found = {k: w for k, w in _gemma(draw, config, at).items() if not any(u in k for u in unused)}
    return found | _block(draw, "mlp.{}_proj.weight", 1024, gain=(100.0, 0.02, 1.0)[at])


def _gemma3(draw: _Draw, _config: dict[str, Any], at: int) -> Arrays:
    """Its norms are stored less 1. The last layer's sums need more than 32 bits."""
    gain = (0.02, 1.0, 1e4)[at]
    found = _attention(draw, 256, 128, 256, gain=gain)
    found |= _norms(draw, "self_attn.q_norm self_attn.k_norm", 0.3, 64)
    found |= _norms(draw, "input_layernorm pre_feedforward_layernorm", 0.0)
    found |= _norms(draw, "post_attention_layernorm post_feedforward_layernorm", -0.65, spread=0.07)
    return found | _block(draw, "mlp.{}_proj.weight", 1024, gain=gain)


@cache
def tensors_of(name: str) -> Arrays:
    draw, config, family = (
        _Draw(20 + [*HYBRIDS].index(name)),
        text_of(name),
        name.removesuffix("_moe"),
    )
    root = "model." if config is HYBRIDS[name] else "model.language_model."
    size, embedding = HIDDEN**-0.5 if "gemma" in family else 1.0, draw.normal(VOCAB, HIDDEN)
    found = {f"{root}embed_tokens.weight": embedding * np.float32(size)}
    norm, logits = draw.around(1.0, 0.2, HIDDEN), np.float32(LOGITS / HIDDEN**0.5 / size)
    if config["tie_word_embeddings"]:
        norm *= logits
        norm[::4] *= -1
    else:
        other = np.float32(0.8) * draw.normal(VOCAB, HIDDEN)
        found["lm_head.weight"] = (np.float32(0.6) * np.roll(embedding, 1, 0) + other) * logits
    offset = "qwen" in family or family == "gemma3"
    found[f"{root}{'embedding_' * (family == 'lfm2')}norm.weight"] = norm - offset
    layer = {
        "qwen3_5": _qwen,
        "qwen3_next": _qwen_next,
        "qwen4": _qwen4,
        "lfm2": _lfm,
        "gemma3": _gemma3,
        "gemma4": _gemma,
        "gemma4_unified": _dense_gemma,
        "gemma4_edge": tiny_edge.layer,
        "minicpm5": _minicpm,
    }[family]
    for at in range(config["num_hidden_layers"]):
        found |= {f"{root}layers.{at}.{n}": value for n, value in layer(draw, config, at).items()}
    if family == "qwen4":
        del found[f"{root}norm.weight"]
        found |= _qwen4_ends(draw, config, root, norm)
    elif family == "gemma4_edge":
        found |= tiny_edge.ends(draw, root)
    elif "qwen" in family:
        found |= {f"mtp.layers.0.{n}": value for n, value in layer(draw, config, 1).items()}
        found |= _norms(draw, "mtp.norm mtp.pre_fc_norm_hidden mtp.pre_fc_norm_embedding", 0.0)
        found["mtp.fc.weight"] = draw.matrix(HIDDEN, 2 * HIDDEN, 1.0)
    return found | ({SKIPPED[family]: draw.normal(4, 32)} if family in SKIPPED else {})


def stored(tensors: Arrays) -> Stored:
    return {key: ("I64" if w.dtype == np.int64 else "F32", w) for key, w in tensors.items()}


def write_hybrid(folder: Path, name: str) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(HYBRIDS[name], indent=2))
    write_shards(folder, stored(tensors_of(name)))
    write_tokenizer(folder)
    return folder
