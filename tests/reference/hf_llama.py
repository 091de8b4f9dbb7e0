"""Loads a bfloat16 Hugging Face llama into the numpy reference, without any of coeld's code."""

import json
from pathlib import Path

import numpy as np

from tests.reference.gguf_numpy import Floats, Reference

KEYS = {
    "llama.block_count": "num_hidden_layers",
    "llama.attention.head_count": "num_attention_heads",
    "llama.attention.head_count_kv": "num_key_value_heads",
    "llama.attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "llama.rope.freq_base": "rope_theta",
}
NAMES = {
    "model.embed_tokens": "token_embd",
    "model.norm": "output_norm",
    "model.layers": "blk",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    "self_attn.o_proj": "attn_output",
    "self_attn.": "attn_",
    "mlp.": "ffn_",
    "_proj": "",
}


def load(folder: Path) -> Reference:
    config = json.loads((folder / "config.json").read_text())
    head_dim = config["hidden_size"] // config["num_attention_heads"]
    tensors = {}
    for name, values in read_bfloat16(folder / "model.safetensors").items():
        rotary = "q_proj" in name or "k_proj" in name
        tensors[gguf_name(name)] = interleave(values, head_dim) if rotary else values
    return Reference({key: config[theirs] for key, theirs in KEYS.items()}, tensors)


def gguf_name(name: str) -> str:
    for old, new in NAMES.items():
        name = name.replace(old, new)
    return name


def interleave(rows: Floats, head_dim: int) -> Floats:
    """Hugging Face rotates the pairs (i, i + d/2) of a head, the reference (2i, 2i + 1)."""
    return rows.reshape(-1, 2, head_dim // 2, rows.shape[1]).swapaxes(1, 2).reshape(rows.shape)


def read_bfloat16(path: Path) -> dict[str, Floats]:
    with path.open("rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        data = file.read()
    header.pop("__metadata__", None)
    tensors = {}
    for name, entry in header.items():
        assert entry["dtype"] == "BF16"
        halves = np.frombuffer(data[slice(*entry["data_offsets"])], "<u2")
        tensors[name] = (halves.astype(np.uint32) << 16).view(np.float32).reshape(entry["shape"])
    return tensors
