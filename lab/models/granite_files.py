"""Makes GGUF files of trained Granite in any type, with llama.cpp's programs from PATH.

The file in bfloat16 is written here, because llama.cpp's converter needs torch. Files that exist
are kept: one in an IQ type takes 7 to 22 CPU-minutes.
"""

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import gguf
import numpy as np

from coeld.importing.encoders.encoder_import import open_local
from lab.models.tiny_files import add_key
from lab.models.trained_files import download, vocabulary_keys

CALIBRATION_BYTES = 20_000
"""The importance matrix comes from two chunks of 512 tokens, so far from the end of a text."""
KEYS = {
    "context_length": "max_position_embeddings",
    "embedding_length": "hidden_size",
    "feed_forward_length": "intermediate_size",
    "vocab_size": "vocab_size",
    "attention.head_count": "num_attention_heads",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "attention.scale": "attention_multiplier",
    "rope.freq_base": "rope_theta",
    "embedding_scale": "embedding_multiplier",
    "residual_scale": "residual_multiplier",
    "logit_scale": "logits_scaling",
}
HEAD_DIM, TOP_K = 64, 8


class Cut(NamedTuple):
    """Keeps the first layers and experts. A cut model has real weights, but writes nonsense."""

    layers: int = 24
    experts: int = 32


def original(folder: Path, cut: Cut) -> Path:
    """Returns the file in bfloat16."""
    return _made(folder / f"granite-{cut.layers}x{cut.experts}-BF16.gguf", lambda p: _write(p, cut))


def quantized(folder: Path, kind: str, text: Path, cut: Cut) -> Path:
    """Returns the file of a type that llama-quantize offers. A cut model's embedding is Q8_0,
    since it would take most of the time."""
    source = original(folder, cut)

    def measure(path: Path) -> None:
        (end := folder / "calibration.txt").write_bytes(text.read_bytes()[-CALIBRATION_BYTES:])
        _run("llama-imatrix", "-m", source, "-f", end, "--chunks", 2, "--no-ppl", "-o", path)

    def quantize(path: Path) -> None:
        importance = _made(source.with_stem(source.stem.replace("BF16", "imatrix")), measure)
        embedding = () if cut == Cut() else ("--token-embedding-type", "Q8_0")
        _run("llama-quantize", "--imatrix", importance, *embedding, source, path, kind)

    return _made(source.with_stem(source.stem.replace("BF16", kind)), quantize)


def _made(path: Path, make: Callable[[Path], None]) -> Path:
    if not path.exists():
        make(unfinished := path.with_stem("unfinished"))
        unfinished.rename(path)
    return path


def _run(*words: object) -> None:
    done = subprocess.run([*map(str, words)], capture_output=True, text=True, errors="replace")
    if done.returncode:
        raise RuntimeError(f"{words[0]} failed:\n{done.stderr[-2000:]}")


def _write(path: Path, cut: Cut) -> None:
    download("granite-3.1-1b-a400m", folder := path.with_name("checkpoint"))
    source, writer = open_local(folder), gguf.GGUFWriter(path, "granitemoe")
    for key, name in KEYS.items():
        add_key(writer, f"granitemoe.{key}", source.config[name])
    writer.add_block_count(cut.layers)
    writer.add_expert_count(cut.experts)
    writer.add_expert_used_count(min(TOP_K, cut.experts // 2))
    for key, value in vocabulary_keys(folder, "refact").items():
        add_key(writer, key, value)
    for name, bits in _tensors(source, cut).items():
        if bits.ndim == 1 or name.endswith("_inp"):
            writer.add_tensor(f"{name}.weight", (bits.astype("<u4") << 16).view("<f4"))
        else:
            data = np.ascontiguousarray(bits).view(np.uint8)
            writer.add_tensor(f"{name}.weight", data, raw_dtype=gguf.GGMLQuantizationType.BF16)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _tensors(source: Any, cut: Cut) -> dict[str, np.ndarray]:
    """Returns the bits of each tensor, by its name in a GGUF file."""

    def read(name: str, stop: int | None = None) -> np.ndarray:
        name = f"model.{name}.weight"
        rows = source.read_bytes(name, 0, stop).view("<u2")
        return rows.reshape(-1, *source.tensors[name].shape[1:])

    def paired(rows: np.ndarray) -> np.ndarray:
        """llama.cpp rotates neighbouring values of a head, and not its halves."""
        return rows.reshape(-1, 2, HEAD_DIM // 2, rows.shape[1]).swapaxes(1, 2).reshape(rows.shape)

    found = {"token_embd": read("embed_tokens"), "output_norm": read("norm")}
    for layer in range(cut.layers):
        own, moe = f"layers.{layer}.", f"layers.{layer}.block_sparse_moe."
        gate, up = np.split(read(moe + "input_linear", cut.experts), 2, axis=1)
        tensors = {
            "attn_norm": read(own + "input_layernorm"),
            "attn_q": paired(read(own + "self_attn.q_proj")),
            "attn_k": paired(read(own + "self_attn.k_proj")),
            "attn_v": read(own + "self_attn.v_proj"),
            "attn_output": read(own + "self_attn.o_proj"),
            "ffn_norm": read(own + "post_attention_layernorm"),
            "ffn_gate_inp": read(moe + "router.layer", cut.experts),
            "ffn_gate_exps": gate,
            "ffn_up_exps": up,
            "ffn_down_exps": read(moe + "output_linear", cut.experts),
        }
        found |= {f"blk.{layer}.{name}": bits for name, bits in tensors.items()}
    return found
