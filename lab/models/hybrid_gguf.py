"""The checkpoints of lab/models/tiny_hybrids.py as llama.cpp's converter writes them.

scripts/goldens runs the converter and stores with the golden logits its metadata, its smallest
tensors and a digest of the others. These are made anew here, and must have that digest.
"""

import hashlib
import json
import re
from pathlib import Path

import numpy as np

from lab.models.memory_checkpoint import NAMES, PARTS, MemoryCheckpoint
from lab.models.tiny_checkpoints import Arrays
from lab.models.tiny_configs import HIDDEN
from lab.models.tiny_hybrids import tensors_of, text_of

GOLDEN = Path(__file__).parents[2] / "tests/golden/families"
OUTSIDE = {"embed_tokens": "token_embd", "lm_head": "output", "mtp.fc": "blk.3.nextn.eh_proj"}
OUTSIDE |= {
    f"{module}hyper_connection_mixer.input_mix_weight_{part}": f"{gates}_{part}"
    for module, gates in (("", "output_hc"), ("mtp.", "blk.3.nextn.hc_head"))
    for part in ("down", "up")
}
OUTSIDE["embed_tokens_per_layer"] = "per_layer_token_embd"
OUTSIDE["per_layer_model_projection"] = "per_layer_model_proj"
INSIDE = NAMES | {
    "per_layer_input_gate": "inp_gate",
    "per_layer_projection": "proj",
    "linear_attn.in_proj_qkv": "attn_qkv",
    "linear_attn.in_proj_z": "attn_gate",
    "linear_attn.in_proj_a": "ssm_alpha",
    "linear_attn.in_proj_b": "ssm_beta",
    "linear_attn.in_proj_qkvz": "ssm_in",
    "linear_attn.in_proj_ba": "ssm_ba",
    "linear_attn.conv1d": "ssm_conv1d",
    "linear_attn.out_proj": "ssm_out",
    "self_attn.out_proj": "attn_output",
    "conv.in_proj": "shortconv.in_proj",
    "conv.out_proj": "shortconv.out_proj",
    "conv.conv": "shortconv.conv",
    "feed_forward.gate": "ffn_gate_inp",
    "ple.key_proj": "ple_key",
    "ple.value_proj": "ple_value",
    "ple.conv1d": "ple_conv1d",
    "router.proj": "ffn_gate_inp",
    **{f"feed_forward.{name}": f"ffn_{PARTS[name]}" for name in ("w1", "w2", "w3")},
}


def is_small(value: np.ndarray) -> bool:
    return value.size == max(value.shape)


def digest(tensors: Arrays) -> str:
    large = sorted((name, value) for name, value in tensors.items() if not is_small(value))
    parts = (f"{name} {value.shape}".encode() + value.tobytes() for name, value in large)
    return hashlib.sha256(b"".join(parts)).hexdigest()


def converted(name: str) -> MemoryCheckpoint:
    golden, tensors = np.load(GOLDEN / f"{name}.npz"), _large_tensors(name)
    assert digest(tensors) == str(golden["gguf_digest"]), "llama.cpp writes other tensors"
    tensors |= {key.removeprefix("gguf/"): golden[key] for key in golden if "gguf/" in key}
    metadata = json.loads(str(golden["gguf_metadata"]))
    if period := text_of(name).get("sliding_window_pattern"):  # the converter assumes 6
        metadata["gemma3.attention.sliding_window_pattern"] = period
    return MemoryCheckpoint("gguf", metadata, tensors)


def _large_tensors(name: str) -> Arrays:
    found, layers = {}, [{} for _ in range(text_of(name)["num_hidden_layers"] + 1)]
    for key, value in tensors_of(name).items():
        key = re.sub(r"^model\.(language_model\.)?|\.weight$", "", key)
        if inside := re.fullmatch(r"(mtp\.)?layers\.(\d)\.(.*)", key):
            layers[3 if inside[1] else int(inside[2])][inside[3]] = value
        elif key in OUTSIDE:
            found[f"{OUTSIDE[key]}.weight"] = value
    if name == "qwen4_moe":
        shards = (w for key, w in layers[1].items() if ".ngram_embedding.shard_" in key)
        found["per_layer_token_embd.weight"] = np.vstack([*shards])
        halves = (tensors_of(name)[f"mtp.fc_{part}.weight"] for part in ("embedding", "hidden"))
        found["blk.3.nextn.eh_proj.weight"] = np.hstack([*halves])
    for at, layer in enumerate(layers):
        found |= {f"blk.{at}.{key}.weight": value for key, value in _layer(name, layer).items()}
    return found


def _layer(name: str, layer: Arrays) -> Arrays:
    found = {
        INSIDE[key]: w.squeeze() for key, w in layer.items() if key in INSIDE and not is_small(w)
    }
    for key in ("w1", "w2", "w3") if "feed_forward.gate" in layer else ():
        experts = [layer[f"feed_forward.experts.{index}.{key}"] for index in range(8)]
        found[f"ffn_{PARTS[key]}_exps"] = np.stack(experts)
    if "experts.down_proj" in layer:
        found["ffn_gate_up_exps"] = layer["experts.gate_up_proj"]
        found["ffn_down_exps"] = layer["experts.down_proj"]
    if "mlp.experts.down_proj" in layer:
        both = np.split(layer["mlp.experts.gate_up_proj"], 2, axis=1)
        found["ffn_gate_exps"], found["ffn_up_exps"] = both
        found["ffn_down_exps"] = layer["mlp.experts.down_proj"]
    for part in ("gate", "up", "down") if "mlp.experts.0.up_proj" in layer else ():
        experts = [layer[f"mlp.experts.{index}.{part}_proj"] for index in range(8)]
        found[f"ffn_{part}_exps"] = np.stack(experts)
    if "ssm_in" in found:
        *qkv, z = np.split(found.pop("ssm_in").reshape(4, -1, HIDDEN), [64, 128, 320], axis=1)
        found["attn_qkv"] = np.vstack([each.reshape(-1, HIDDEN) for each in qkv])
        found["attn_gate"] = z.reshape(-1, HIDDEN)
    elif "ssm_out" in found:
        _reorder_value_heads(found, text_of(name)["linear_num_value_heads"])
    if "ssm_out" in found and name in ("qwen3_5", "qwen4_moe"):
        found["attn_qkv_gate"] = np.vstack([found.pop("attn_qkv"), found.pop("attn_gate")])
        found["ssm_beta_alpha"] = np.vstack([found.pop("ssm_beta"), found.pop("ssm_alpha")])
    return found | (_gates_and_indexer(layer) if name == "qwen4_moe" else {})


def _gates_and_indexer(layer: Arrays) -> Arrays:
    found = {}
    for module, gates in ("attn_hyper_connection", "hc_attn"), ("mlp_hyper_connection", "hc_ffn"):
        joined = layer[f"{module}.input_mix_weight_down"], layer[f"{module}.block_inject_weight"]
        found[f"{gates}_down_inject"] = np.vstack(joined)
        found[f"{gates}_up"] = layer[f"{module}.input_mix_weight_up"]
    if (both := layer.get("self_attn.indexer.index_qk_proj")) is not None:
        keys = len(layer["self_attn.indexer.k_layernorm"])
        found["indexer.q_proj"], found["indexer.k_proj"] = both[:-keys], both[-keys:]
    return found


def _reorder_value_heads(found: Arrays, count: int) -> None:
    heads = np.arange(count).reshape(4, -1).T.reshape(-1)
    values = (heads[:, None] * 64 + np.arange(64)).reshape(-1)
    channels = [*range(512), *(512 + values)]
    orders = {"attn_qkv": channels, "ssm_conv1d": channels, "attn_gate": values}
    for key, rows in (orders | {"ssm_alpha": heads, "ssm_beta": heads}).items():
        found[key] = found[key][rows]
    found["ssm_out"] = found["ssm_out"][:, values]
