"""GGUF files with the metadata, tensor names and tensor types of the catalogue's, at any size.

The dimensions come from an entry's shape in `coeld plan`. The names and keys are those that
llama.cpp's converter writes, and the types are those that the plan expects of a mixture.
"""

from math import prod
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from msgspec.structs import replace

from coeld.planning.quants import Types
from coeld.planning.shape import ShapeFile
from coeld.store.shape import Attention, DeltaNet
from lab.models.quantized import random_rows
from lab.models.tiny_files import add_key
from lab.models.tiny_gguf import byte_tokens

Type = gguf.GGMLQuantizationType
ARCHITECTURES = {  # by shape: the architecture, its rotary base, and keys of its own
    "Gemma-4-26B-A4B": ("gemma4", 1e6, {
        "final_logit_softcapping": 30.0, "rope.freq_base_swa": 1e4, "attention.shared_kv_layers": 0,
        "embedding_length_per_layer_input": 0,
    }),
    "Gemma-3-4B": ("gemma3", 1e6, {
        "attention.sliding_window": 1024, "rope.scaling.type": "linear", "rope.scaling.factor": 8.0,
    }),
    "gpt-oss-20b": ("gpt-oss", 1.5e5, {
        "attention.sliding_window": 128, "rope.scaling.type": "yarn", "rope.scaling.factor": 32.0,
        "rope.scaling.original_context_length": 4096, "rope.scaling.yarn_beta_fast": 32.0,
        "rope.scaling.yarn_beta_slow": 1.0, "rope.scaling.yarn_truncate": False,
    }),
    "Granite-3.1-3B-A800M": ("granitemoe", 1e7, {
        "attention.scale": 1 / 64, "embedding_scale": 12.0, "residual_scale": 0.22,
        "logit_scale": 6.0,
    }),
    "LFM2.5-24B-A2B": ("lfm2moe", 1e7, {"expert_gating_func": 2}),
    "LFM2.5-8B-A1B": ("lfm2moe", 5e6, {"expert_gating_func": 2}),
    "Llama-3.2-3B": ("llama", 5e5, {}),
    "OLMoE-1B-7B": ("olmoe", 1e4, {}),
    "Qwen3-30B-A3B": ("qwen3moe", 1e7, {"expert_shared_feed_forward_length": 0}),
    "Qwen3-4B-Instruct-2507": ("qwen3", 5e6, {}),
    "Qwen3.5-4B": ("qwen35", 1e7, {"nextn_predict_layers": 1}),
    "Qwen3.6-35B-A3B": ("qwen35moe", 1e7, {"nextn_predict_layers": 1}),
    "Qwen3.8-27B": ("qwen35", 1e7, {"nextn_predict_layers": 1}),
    "Qwen4-35B-A3B": ("qwen4exp", 1e7, {"nextn_predict_layers": 1}),
    "Qwen3-Next-80B-A3B": ("qwen3next", 1e7, {"rope.dimension_count": 64}),
}  # fmt: skip
ARCHITECTURES["gpt-oss-120b"] = ARCHITECTURES["gpt-oss-20b"]
ARCHITECTURES["Granite-3-1B-A400M"] = ARCHITECTURES["Granite-3.1-3B-A800M"]
ARCHITECTURES["Granite-4.0-350M"] = "granite", *ARCHITECTURES["Granite-3.1-3B-A800M"][1:]
ARCHITECTURES["SmolLM2-135M"] = ARCHITECTURES["SmolVLM-256M"] = ARCHITECTURES["Llama-3.2-3B"]
ARCHITECTURES["Gemma-4-12B"] = ARCHITECTURES["Gemma-4-31B"] = ARCHITECTURES["Gemma-4-26B-A4B"]
ARCHITECTURES["Gemma-4-E2B"] = ARCHITECTURES["Gemma-4-E4B"] = ARCHITECTURES["Gemma-4-26B-A4B"]
ARCHITECTURES["Qwen3.5-2B"] = ARCHITECTURES["Qwen3.5-9B"] = ARCHITECTURES["Qwen3.5-4B"]
FULL_ATTENTION = {  # where a hybrid has its last kind of mixer, by shape or architecture
    "LFM2.5-24B-A2B": range(2, 99, 4),
    "gemma4": range(5, 99, 6),
    "lfm2moe": (2, 6, 10, 14, 18, 21),
    "qwen35": range(3, 99, 4),
    "qwen35moe": range(3, 99, 4),
    "qwen3next": range(3, 99, 4),
    "qwen4exp": range(3, 99, 4),
}
USUAL_QUANTS = {"gemma4": "Q4_0", "gpt-oss": "MXFP4"}
MATRICES = {  # the store's names, except in feed-forward blocks
    "token_embd": "embedding", "output": "head", "per_layer_token_embd": "table",
    "attn_q": "q", "attn_k": "k", "attn_v": "v", "attn_output": "o",
    "attn_qkv": "in", "ssm_in": "in", "attn_gate": "z", "ssm_out": "o",
    "ssm_alpha": "alpha", "ssm_beta": "beta", "ssm_ba": "alpha",
    "shortconv.in_proj": "in", "shortconv.out_proj": "o",
    "hc_attn_down_inject": "attention_down", "hc_attn_up": "attention_up",
    "hc_ffn_down_inject": "ffn_down", "hc_ffn_up": "ffn_up",
    "output_hc_down": "output_down", "output_hc_up": "output_up",
    "ple_key": "ngram_key", "ple_value": "ngram_value", "inp_gate": "ple_gate", "proj": "ple_out",
}  # fmt: skip
CONTROL = "<|im_start|>", "<|im_end|>"
WRITTEN_ROWS = 8192
"""A matrix is made in pieces of so many rows."""


def tensor_type(shape: ShapeFile, types: Types, layer: int, name: str) -> Type:
    """The type of a matrix, by its name in a GGUF file without "blk.N." and ".weight"."""
    own = MATRICES.get(name, name)
    if name == "token_embd" and shape.tied:
        own = "head"
    elif own == "table" and shape.layer_embedding:
        own = "layer_table"
    elif name.startswith("ffn_"):
        routed = name.endswith("_exps") or shape.experts == 1
        own = ("" if routed else "shared_") + name.split("_")[1]
    if (layer, own) not in types:  # a plan spreads the kinds of mixers evenly
        layer = min((at for at, other in types if other == own), key=lambda at: abs(at - layer))
    return Type[types[layer, own]]


def small(shape: ShapeFile) -> ShapeFile:
    """Each kind of layer occurs, with the heads of the real model."""
    gpt_oss = shape.name.startswith("gpt-oss")
    layers = 6 if shape.post_norms else 4 if shape.mixers and not gpt_oss else 2
    if shape.layer_embedding:
        layers, shape = 4, replace(shape, mixers=tuple(replace(m, count=1) for m in shape.mixers))
    hidden = shape.hidden if shape.name.startswith(("LFM", "OLMoE")) else 256
    widths = {key: 256 for key in ("shared_width", "dense_width") if getattr(shape, key)}
    experts = min(shape.experts, shape.top_k + 1)
    sizes = {"layers": layers, "hidden": hidden, "experts": experts, "expert_width": 256}
    return replace(shape, vocab=512, ngram_rows=min(shape.ngram_rows, 1000), **sizes, **widths)


class Replica:
    """`keys` without the architecture's prefix, and the shape and type of each tensor."""

    def __init__(self, shape: ShapeFile, quant: str = "", file_bytes: int = 0) -> None:
        """`quant` and `file_bytes` are those of `ShapeFile.file_types`."""
        self.shape = shape
        self.architecture, base, own = ARCHITECTURES[shape.name]
        quant = quant or USUAL_QUANTS.get(self.architecture, "Q4_K_M")
        self._types = None if quant == "F32" else shape.file_types(quant, file_bytes)
        self._qwen35 = self.architecture.startswith(("qwen35", "qwen4"))
        self.keys: dict[str, Any] = {
            "block_count": shape.layers + own.get("nextn_predict_layers", 0),
            "context_length": 131072,
            "embedding_length": shape.hidden,
            "feed_forward_length": shape.dense_width or shape.shared_width or shape.expert_width,
            "attention.head_count": shape.heads,
            "attention.head_count_kv": shape.kv_heads,
            "attention.key_length": shape.head_dim,
            "attention.value_length": shape.head_dim,
            "attention.layer_norm_rms_epsilon": 1e-6,
            "rope.freq_base": base,
            **own,
        }
        self.tensors: dict[str, tuple[tuple[int, ...], Type]] = {}
        self._layer = -1
        self._full_layer = shape.layers - 1 if shape.layer_embedding else 5
        self._outer()
        for self._layer in range(self.keys["block_count"]):  # noqa: B020
            self._mixer()
            self._feed_forward()
            if self._layer == shape.layers:  # the draft head's block
                self._norms("nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm")
                self._add("nextn.eh_proj", shape.hidden, 2 * shape.hidden)
            if shape.streams:
                self._qwen4_layer()
        self._hybrid_keys()
        if shape.layer_embedding:
            self._edge_keys()

    def write(self, path: Path, hollow: bool = False, tokenizer: dict | None = None) -> Path:
        """`hollow`: a sparse file without a tokenizer, whose weights are zero. `tokenizer` has the
        keys of another than the usual one, which knows only bytes."""
        writer, rng = gguf.GGUFWriter(path, self.architecture), np.random.default_rng(0)
        keys = {f"{self.architecture}.{key}": value for key, value in self.keys.items()}
        keys |= {} if hollow else tokenizer or _tokenizer(self.shape.vocab)
        for key, value in keys.items():
            add_key(writer, key, value)
        for name, (shape, kind) in self.tensors.items():
            writer.add_tensor_info(name, shape, np.dtype("f4"), _bytes(shape, kind), kind)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        writer.close()
        with path.open("r+b") as file:
            at = path.stat().st_size
            for name, (shape, kind) in self.tensors.items():
                at = file.seek(at + -at % writer.data_alignment) + _bytes(shape, kind)
                if not hollow or name == "rope_freqs.weight":
                    for first in range(0, shape[0], WRITTEN_ROWS):
                        piece = min(WRITTEN_ROWS, shape[0] - first), *shape[1:]
                        file.write(self._values(rng, name, piece, kind).data)
            file.truncate(at)
        return path

    def _outer(self) -> None:
        shape = self.shape
        self._add("token_embd", shape.vocab, shape.hidden)
        if not shape.tied:
            self._add("output", shape.vocab, shape.hidden)
        self._norms("token_embd_norm" if self.architecture == "lfm2moe" else "output_norm")
        if shape.streams:
            del self.tensors["output_norm.weight"]
            self._gates("output_hc")
            self._ngram_table()
        if self.architecture in ("llama", "gemma4"):
            self._add("rope_freqs", self._mixer_of(self._full_layer).head_dim // 2)
        if width := shape.layer_embedding:
            self._add("per_layer_token_embd", shape.vocab, shape.layers * width)
            self._add("per_layer_model_proj", shape.layers * width, shape.hidden, kind=Type.F16)
            self._add("per_layer_proj_norm", width)

    def _mixer_of(self, layer: int) -> Any:
        shape = self.shape
        if shape.layer_embedding:
            return shape.stored.mixer(layer)
        if self.architecture not in FULL_ATTENTION:
            return Attention(shape.heads, shape.kv_heads, shape.head_dim, 0)
        places = FULL_ATTENTION.get(shape.name) or FULL_ATTENTION[self.architecture]
        full = layer in places or layer == shape.layers
        return shape.mixers[full].mixer

    def _mixer(self) -> None:
        mixer, hidden = self._mixer_of(self._layer), self.shape.hidden
        self._norms("attn_norm")
        if isinstance(mixer, Attention):
            self._attention(mixer)
        elif isinstance(mixer, DeltaNet):
            self._delta_net(mixer)
        else:
            self.keys["shortconv.l_cache"] = mixer.taps
            self._add("shortconv.conv", hidden, mixer.taps, kind=Type.F32)
            self._add("shortconv.in_proj", 3 * hidden, hidden)
            self._add("shortconv.out_proj", hidden, hidden)

    def _attention(self, mixer: Attention) -> None:
        hidden, size = self.shape.hidden, mixer.head_dim
        queries, keys = mixer.heads * size, mixer.kv_heads * size
        self._add("attn_q", queries * (1 + mixer.gated), hidden)
        for name in ("attn_k", "attn_v")[: len(mixer.projections) - 1]:
            self._add(name, keys, hidden)
        self._add("attn_output", hidden, queries)
        if self.architecture == "gpt-oss":
            self._add("attn_sinks", mixer.heads)
        elif self.architecture not in ("llama", "granite", "granitemoe"):
            together = self.shape.heads_normed_together
            self._add("attn_q_norm", queries if together else size)
            if not mixer.shares_kv:
                self._add("attn_k_norm", keys if together else size)

    def _delta_net(self, mixer: DeltaNet) -> None:
        hidden, heads, size = self.shape.hidden, mixer.value_heads, mixer.head_dim
        channels = (2 * mixer.key_heads + heads) * size
        sizes = mixer.taps, size, mixer.key_heads, heads, heads * size
        names = "conv_kernel", "state_size", "group_count", "time_step_rank", "inner_size"
        self.keys |= {f"ssm.{name}": value for name, value in zip(names, sizes, strict=True)}
        if self.architecture == "qwen3next":  # as in Qwen's own file; later ones split ssm_in
            self._add("ssm_in", channels + heads * size, hidden)
            self._add("ssm_ba", 2 * heads, hidden)
        else:
            self._add("attn_qkv", channels, hidden)
            self._add("attn_gate", heads * size, hidden)
            for name in ("ssm_alpha", "ssm_beta"):
                self._add(name, heads, hidden)
        self._add("ssm_out", hidden, heads * size)
        self._add("ssm_conv1d", channels, mixer.taps, kind=Type.F32)
        self._add("ssm_norm", size)
        self._add("ssm_a", heads, suffix="")
        self._add("ssm_dt", heads, suffix=".bias")

    def _feed_forward(self) -> None:
        shape = self.shape
        after_attention = self._qwen35 or self.architecture in ("gpt-oss", "qwen3next")
        self._norms("post_attention_norm" if after_attention else "ffn_norm")
        if shape.post_norms:
            self._norms("post_attention_norm", "post_ffw_norm")
        if self.architecture == "gemma4":
            self._add("layer_output_scale", 1)
        if width := shape.layer_embedding:
            self._add("inp_gate", width, shape.hidden)
            self._add("proj", shape.hidden, width)
            self._norms("post_norm")
            return self._mlp("", shape.stored.of_layer(self._layer).expert_width)
        if shape.experts == 1 or self._layer < shape.dense_layers:
            return self._mlp("", shape.dense_width or shape.expert_width)
        self.keys |= {"expert_count": shape.experts, "expert_used_count": shape.top_k}
        if self.architecture not in ("olmoe", "granitemoe"):
            self.keys["expert_feed_forward_length"] = shape.expert_width
        self._add("ffn_gate_inp", shape.experts, shape.hidden, kind=Type.F32)
        if self.architecture == "gemma4":
            return self._gemma_experts()
        self._mlp("_exps", shape.expert_width, shape.experts)
        if self.architecture == "lfm2moe":
            self._add("exp_probs_b", shape.experts, suffix=".bias")
        if shape.shared_width:
            self.keys["expert_shared_feed_forward_length"] = shape.shared_width
            self._add("ffn_gate_inp_shexp", shape.hidden)
            self._mlp("_shexp", shape.shared_width)
        return None

    def _gates(self, name: str, injects: bool = False) -> None:
        count, rank = self.shape.streams.count, self.shape.streams.rank
        width = count * self.shape.hidden
        self.keys |= {"hyper_connection.count": count, "hyper_connection.low_rank": rank}
        self._add(f"{name}_norm", width)
        self._add(f"{name}_down" + "_inject" * injects, rank + count * injects, width)
        self._add(f"{name}_up", width, rank)

    def _ngram_table(self) -> None:
        ngrams, rows = self.shape.ngrams, self.shape.ngram_rows
        keys = {
            "layers": [ngrams.layer],
            "ngram_size": ngrams.size,
            "heads_per_ngram": ngrams.heads // (ngrams.size - 1),
            "conv_kernel": ngrams.taps,
            "eos_token_id": 0,
            "layer_multipliers": [(1 << 44) + 7919 * n + 1 for n in range(ngrams.size)],
            "head_offsets": [head * rows for head in range(ngrams.heads)],
            "head_vocab_sizes": [rows] * ngrams.heads,
        }
        self.keys |= {f"ple.{key}": value for key, value in keys.items()}
        self.keys["embedding_length_per_layer_input"] = ngrams.head_dim
        self._add("per_layer_token_embd", ngrams.heads * rows, ngrams.head_dim)

    def _qwen4_layer(self) -> None:
        """Replaces the norms of a layer of Qwen3.5 by gates, and adds what else Qwen4 has."""
        shape, mixer = self.shape, self._mixer_of(self._layer)
        hidden, width = shape.hidden, shape.streams.count * shape.hidden
        for name in "attn_norm", "post_attention_norm", "nextn.shared_head_norm":
            self.tensors.pop(f"blk.{self._layer}.{name}.weight", None)
        self._gates("hc_attn", injects=True)
        self._gates("hc_ffn", injects=True)
        indexer = getattr(mixer, "indexer", None)
        self.keys.setdefault("attention.compress_ratios", []).append(4 if indexer else 0)
        if indexer:
            sizes = {"head_count": indexer.heads, "key_length": indexer.head_dim}
            sizes["top_k"] = indexer.budget
            self.keys |= {f"attention.indexer.{key}": value for key, value in sizes.items()}
            for part, heads in ("q", indexer.heads), ("k", 1):
                self._add(f"indexer.{part}_proj", heads * indexer.head_dim, hidden, kind=Type.F32)
                self._add(f"indexer.{part}_norm", indexer.head_dim)
        if self._layer == shape.ngrams.layer:
            self._add("ple_key", width, shape.ngrams.width)
            self._add("ple_value", hidden, shape.ngrams.width)
            self._add("ple_conv1d", width, shape.ngrams.taps, kind=Type.F32)
            for part in "key", "query", "conv":
                self._add(f"ple_norm_{part}", width)
        if self._layer == shape.layers:
            self._add("nextn.hnorm", width)
            self._gates("nextn.hc_head")

    def _gemma_experts(self) -> None:
        shape = self.shape
        self._mlp("", shape.shared_width)
        self._add("ffn_gate_up_exps", shape.experts, 2 * shape.expert_width, shape.hidden)
        self._add("ffn_down_exps", shape.experts, shape.hidden, shape.expert_width)
        self._add("ffn_down_exps", shape.experts, suffix=".scale")
        self._add("ffn_gate_inp", shape.hidden, suffix=".scale")
        self._norms("pre_ffw_norm_2", "post_ffw_norm_1", "post_ffw_norm_2")

    def _mlp(self, infix: str, width: int, *experts: int) -> None:
        for part in ("gate", "up"):
            self._add(f"ffn_{part}{infix}", *experts, width, self.shape.hidden)
        self._add(f"ffn_down{infix}", *experts, self.shape.hidden, width)

    def _hybrid_keys(self) -> None:
        mixers = [self._mixer_of(layer) for layer in range(self.shape.layers)]
        if self._qwen35:
            self.keys |= {"rope.dimension_count": 64, "rope.dimension_sections": [11, 11, 10, 0]}
            self.keys["full_attention_interval"] = 4
        elif self.architecture in ("gemma4", "lfm2moe"):
            self.keys["attention.head_count_kv"] = [getattr(m, "kv_heads", 0) for m in mixers]
        if self.shape.dense_layers:
            self.keys["leading_dense_block_count"] = self.shape.dense_layers
        if self.architecture == "gemma4":
            self.keys["attention.sliding_window"] = mixers[0].window
            self.keys["attention.sliding_window_pattern"] = [m.window > 0 for m in mixers]
            for key in ("attention.key_length", "attention.value_length", "rope.dimension_count"):
                self.keys |= {
                    key: mixers[self._full_layer].head_dim,
                    f"{key}_swa": mixers[0].head_dim,
                }

    def _edge_keys(self) -> None:
        shape = self.shape.stored
        widths = [shape.of_layer(layer).expert_width for layer in range(shape.layers)]
        self.keys |= {
            "attention.head_count_kv": shape.kv_heads,
            "attention.shared_kv_layers": shape.layers - shape.tail_start,
            "embedding_length_per_layer_input": shape.layer_embedding,
            "feed_forward_length": widths if shape.tail_widening > 1 else widths[0],
        }

    def _norms(self, *names: str) -> None:
        for name in names:
            self._add(name, self.shape.hidden)

    def _add(self, name: str, *shape: int, kind: Type | None = None, suffix: str = ".weight"):
        full = name if self._layer < 0 else f"blk.{self._layer}.{name}"
        kind = Type.F32 if len(shape) == 1 else self._type(name) if kind is None else kind
        self.tensors[full + suffix] = shape, kind
        if self.architecture == "gpt-oss" and self._layer >= 0 and len(shape) > 1:
            self.tensors[f"{full}.bias"] = shape[:-1], Type.F32

    def _type(self, name: str) -> Type:
        if self._types is None:
            return Type.F32
        if self._layer == self.shape.layers:  # the draft head
            if self.shape.name.startswith("Qwen3.5") and name != "nextn.eh_proj":
                return Type.Q6_K if name in ("attn_v", "ffn_down") else Type.Q4_K
            return Type.Q8_0
        return tensor_type(self.shape, self._types, self._layer, name)

    def _values(self, rng, name: str, shape: tuple[int, ...], kind: Type) -> np.ndarray:
        if name == "rope_freqs.weight":  # Gemma turns a quarter of the pairs
            turned = np.arange(*shape) < shape[0] // 4
            return np.where(turned, 1, 1e30 if self.architecture == "gemma4" else 32).astype("f4")
        if kind is Type.F16:
            return rng.normal(0, 0.02, shape).astype("f2")
        if self.shape.layer_embedding and "norm" in name:
            return _steady_norm(rng, name, shape)
        if kind is not Type.F32:
            return random_rows(rng, kind.name, prod(shape[:-1]), shape[-1], (0.01, 0.1))
        centre = -1 if name.endswith("ssm_a") else "norm" in name or "scale" in name
        return rng.normal(centre, 0.05, shape).astype("f4")


def _steady_norm(rng, name: str, shape: tuple[int, ...]) -> np.ndarray:
    """Keeps many random layers of Gemma from amplifying rounding errors, and a tied head from
    repeating the last token."""
    if name == "output_norm.weight":
        return rng.normal(0, 4, shape).astype("f4")
    size = 0.1 if "post_" in name or "k_norm" in name else 1
    return rng.normal(size, size / 20, shape).astype("f4")


def _bytes(shape: tuple[int, ...], kind: Type) -> int:
    return prod(gguf.quant_shape_to_byte_shape(shape, kind))


def word_tokenizer(vocab: int) -> dict[str, Any]:
    """Returns the keys of a tokenizer in which any token that a random model chooses has a text."""
    keys = _tokenizer(vocab)
    tokens, types = (f"tokenizer.ggml.{key}" for key in ("tokens", "token_type"))
    keys[tokens] = [token.replace("[PAD", "Ġ[") for token in keys[tokens]]
    return keys | {types: [1 if kind == 5 else kind for kind in keys[types]]}


def _tokenizer(vocab: int) -> dict[str, Any]:
    words = [*byte_tokens(), "ab"]
    unused = [f"[PAD{index}]" for index in range(len(words) + len(CONTROL), vocab)]
    template = "{% for m in messages %}<|im_start|>{{ m.content }}<|im_end|>{% endfor %}"
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "qwen2",
        "tokenizer.ggml.tokens": [*words, *CONTROL, *unused],
        "tokenizer.ggml.token_type": [1] * len(words) + [3] * len(CONTROL) + [5] * len(unused),
        "tokenizer.ggml.merges": ["a b"],
        "tokenizer.ggml.eos_token_id": len(words) + 1,
        "tokenizer.chat_template": template,
    }
