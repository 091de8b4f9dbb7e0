"""Describes Qwen4, dense and MoE, and Qwen3.8-Flash-Next (`qwen4_exp`): Qwen3.5 with several
residual streams, sparse attention and a table of hashed n-grams (coeld.store.qwen4).

Absent keys have the defaults of transformers. The table itself is not located here.
"""

from dataclasses import replace
from typing import Final

import numpy as np
from msgspec import structs

from coeld.errors import UnsupportedModel
from coeld.importing.families import qwen2_moe, qwen3_5
from coeld.importing.families.family import DENSE, Family, TensorSource, Traits, tensor
from coeld.importing.families.settings import SIZES, TAPS, Settings
from coeld.store.qwen4 import INDEX_BLOCK, NGRAM_MAX, STREAMS_MAX, Indexer, Ngrams, Streams
from coeld.store.shape import Attention, DeltaNet, Mixer, Shape

SPARSE: Final = "indexed_attention"
BLOCKS: Final = {
    "attention": ("attn_hyper_connection", "hc_attn"),
    "ffn": ("mlp_hyper_connection", "hc_ffn"),
}
"""Names the gates of each block in Hugging Face folders and in GGUF files."""
TABLE_KEYS: Final = """
    ngram_vocab_size_base make_ngram_vocab_size_divisible_by seed split_ngram_parts
    ple.layer_multipliers ple.head_offsets ple.head_vocab_sizes ple.image_token_id
    """
"""These keys describe the table's hash functions and shards."""
NGRAM_KEYS: Final = "ple_embed_dim ple_conv_kernel_size ngram_size heads_per_ngram"

Sources = dict[str, TensorSource]


def read(settings: Settings) -> Traits:
    return _extended(settings, qwen3_5.dense_traits(settings, 1.0, SPARSE))


def read_moe(settings: Settings) -> Traits:
    traits = _extended(settings, qwen3_5.moe_traits(settings, 1.0, SPARSE))
    if (ngrams := _ngrams(settings, traits.mixers)) is None:
        return traits
    roots = "model.", "model.language_model."
    table = (f"{root}layers.{ngrams.layer}.ple.ple_embedding." for root in roots)
    skipped = *traits.skipped, *table, "per_layer_token_embd."
    return replace(traits, ngrams=ngrams, skipped=skipped)


def _extended(settings: Settings, traits: Traits) -> Traits:
    settings.ignore("mtp num_mtp_layers mtp_layer_types number_of_conv_states")
    gate = "sigmoid" if settings.gguf else settings.value("output_gate_type", "") or "silu"
    if gate not in ("sigmoid", "silu"):
        settings.refuse("output_gate_type", gate)
    indexer = _indexer(settings)
    mixers = (
        structs.replace(mixer, indexer=indexer)
        if isinstance(mixer, Attention)
        else structs.replace(mixer, sigmoid_gate=gate == "sigmoid")
        for mixer in traits.mixers
    )
    count = settings.count("hc_count", "hyper_connection.count", 4)
    if not 2 <= count <= STREAMS_MAX:
        settings.refuse("hyper_connection.count" if settings.gguf else "hc_count", count)
    return replace(
        traits,
        mixers=tuple(mixers),
        streams=Streams(count, settings.count("hc_lowrank", "hyper_connection.low_rank", 320)),
        final_norm=("hyper_connection_mixer.hc_norm", "output_hc_norm"),
        output_gates=("hyper_connection_mixer.input_mix_weight_", "output_hc_"),
    )


def _indexer(settings: Settings) -> Indexer:
    settings.require("indexer_kv_heads", "", 1)
    settings.require("indexer_compress_ratio", "", INDEX_BLOCK)
    if settings.gguf:
        _check_compress_ratios(settings)
    budget = settings.count("indexer_budget", "attention.indexer.top_k", 2048)
    if budget % INDEX_BLOCK:
        settings.bad("indexer_budget", "attention.indexer.top_k", budget)
    heads = settings.count("indexer_n_heads", "attention.indexer.head_count", 4)
    dim = settings.count("indexer_head_dim", "attention.indexer.key_length", 256)
    return Indexer(heads, dim, budget)


def _check_compress_ratios(settings: Settings) -> None:
    """Every attention layer is sparse, with one block size. Under transformers 5, llama.cpp's
    converter writes 0 for them, and only the draft head's entry has the size."""
    key = "attention.compress_ratios"
    ratios = settings.per_layer("", key, settings.count("", "block_count"), int) or []
    if not any(ratios):
        raise UnsupportedModel(
            f"{settings.checkpoint.source} does not record the block size of its sparse attention "
            f"({key}). Convert the model again with the transformers that llama.cpp requires, or "
            "use its safetensors."
        )
    if {*ratios} - {0, INDEX_BLOCK}:
        settings.refuse(key, ratios)


def _ngrams(settings: Settings, mixers: tuple[Mixer, ...]) -> Ngrams | None:
    settings.ignore(TABLE_KEYS + NGRAM_KEYS)
    if not (layers := settings.value("ple_layer_ids", "ple.layers")):
        return None
    if not isinstance(layers, list) or any(type(each) is not int for each in layers):
        settings.bad("ple_layer_ids", "ple.layers", layers)
    at = layers[0] - (not settings.gguf)  # Hugging Face counts them from 1
    if len({*layers}) > 1 or at not in range(len(mixers)) or not isinstance(mixers[at], DeltaNet):
        settings.refuse("ple.layers" if settings.gguf else "ple_layer_ids", layers)
    size = settings.count("ngram_size", "ple.ngram_size", 3)
    if not 2 <= size <= NGRAM_MAX:
        settings.refuse("ple.ngram_size" if settings.gguf else "ngram_size", size)
    heads = (size - 1) * settings.count("heads_per_ngram", "ple.heads_per_ngram", 8)
    if settings.gguf:
        width = heads * settings.count("", "embedding_length_per_layer_input")
    elif (width := settings.count("ple_embed_dim", "", settings.count("hidden_size", ""))) % heads:
        settings.bad("ple_embed_dim", "", width)
    taps = settings.count("ple_conv_kernel_size", "ple.conv_kernel", 4, TAPS)
    return Ngrams(at, size, heads, width // heads, taps, _eos_token(settings))


def _eos_token(settings: Settings) -> int:
    """Returns the first of the language model's own, which a multimodal configuration may
    contradict."""
    if settings.gguf:
        return _converted_eos_token(settings)
    config = settings.checkpoint.config
    inner = config.get("text_config")
    found = (inner if isinstance(inner, dict) else config).get("eos_token_id")
    token = found[0] if isinstance(found, list) and found else found
    if type(token) is not int or token not in SIZES:
        settings.bad("eos_token_id", "", found)
    return token


def _converted_eos_token(settings: Settings) -> int:
    """Returns the token that llama.cpp's converter recorded, which is the last of several."""
    token = settings.count("", "ple.eos_token_id", of=SIZES)
    spellings = settings.checkpoint.config.get("tokenizer.ggml.tokens")
    if isinstance(spellings, list) and spellings[token : token + 1] == ["<|im_end|>"]:
        raise UnsupportedModel(
            f"{settings.checkpoint.source} ends its n-grams at <|im_end|> (ple.eos_token_id), but "
            "Qwen4 ends them at <|endoftext|>: the converter took the wrong one of several "
            "end-of-text tokens. Use another file, or the model's safetensors."
        )
    return token


def layer(settings: Settings, shape: Shape, at: int) -> Sources:
    found, mixer = qwen3_5.layer(settings, shape, at), shape.mixer(at)
    assert shape.streams
    for block in BLOCKS:
        found |= _gates(settings, shape.streams, shape.residual_width, block, at)
    if isinstance(mixer, Attention) and mixer.indexer:
        found |= _index(settings, mixer.indexer, shape.hidden)
    if shape.ngrams and shape.ngrams.layer == at:
        found |= _ngram_tensors(settings, shape, shape.ngrams)
    return found


def _norm(settings: Settings, in_folder: str, in_gguf: str, size: int) -> TensorSource:
    source = tensor(settings, f"{in_folder}.weight", f"{in_gguf}.weight", size)
    return source if settings.gguf else source.then(lambda w: w + np.float32(1))


def _gates(settings: Settings, streams: Streams, width: int, block: str, at: int) -> Sources:
    module, hc = BLOCKS[block]

    def matrix(in_folder: str, in_gguf: str, n: int, k: int) -> TensorSource:
        return tensor(settings, f"{module}.{in_folder}.weight", f"{hc}_{in_gguf}.weight", n, k)

    down = matrix("input_mix_weight_down", "down", streams.rank, width)
    inject = matrix("block_inject_weight", "inject", streams.count, width)
    if settings.has(f"blk.{at}.{hc}_down_inject.weight"):
        joined = matrix("", "down_inject", streams.rank + streams.count, width)
        down, inject = joined.split(streams.rank)
    return {
        f"{block}_norm": _norm(settings, f"{module}.hc_norm", f"{hc}_norm", width),
        f"{block}_down": down,
        f"{block}_up": matrix("input_mix_weight_up", "up", width, streams.rank),
        f"{block}_inject": inject,
    }


def _index(settings: Settings, indexer: Indexer, h: int) -> Sources:
    dim, queries = indexer.head_dim, indexer.heads * indexer.head_dim
    if settings.gguf:
        q = TensorSource("indexer.q_proj.weight", (queries, h))
        k = TensorSource("indexer.k_proj.weight", (dim, h))
    else:
        joined = TensorSource("self_attn.indexer.index_qk_proj.weight", (queries + dim, h))
        q, k = joined.split(queries)
    return {"index_q": q, "index_k": k} | {
        f"index_{x}_norm": _norm(
            settings, f"self_attn.indexer.{x}_layernorm", f"indexer.{x}_norm", dim
        )
        for x in "qk"
    }


def _ngram_tensors(settings: Settings, shape: Shape, ngrams: Ngrams) -> Sources:
    width, found = shape.residual_width, Sources()
    for name, n, k in ngrams.matrices(shape.hidden, width):
        part = name.removeprefix("ngram_")
        found[name] = tensor(settings, f"ple.{part}_proj.weight", f"ple_{part}.weight", n, k)
    for part in "key", "query", "conv":
        found[f"ngram_{part}_norm"] = _norm(settings, f"ple.norm_{part}", f"ple_norm_{part}", width)
    kernel = (ngrams.taps,) if settings.gguf else (1, ngrams.taps)
    taps = tensor(settings, "ple.conv1d.weight", "ple_conv1d.weight", width, *kernel)
    return found | {"ngram_taps": taps.then(lambda w: w.reshape(width, -1).T)}


FAMILY = Family("qwen4", "", read, DENSE, layer=layer)
MOE = Family("qwen4_moe", "qwen4exp", read_moe, qwen3_5.expert, qwen2_moe.shared, layer)
EXPERIMENTAL = replace(MOE, name="qwen4_exp")
