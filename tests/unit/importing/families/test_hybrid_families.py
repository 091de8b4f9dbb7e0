"""Configurations of the families whose layers differ: what is accepted, refused and survived."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest
from msgspec import structs

from coeld.errors import ModelError, UnsupportedModel
from coeld.importing.families import blueprint
from coeld.importing.formats.hf_folder import check_quantization
from lab.models.hybrid_gguf import converted
from lab.models.memory_checkpoint import MemoryCheckpoint, huggingface
from lab.models.tiny_hybrids import HYBRIDS, IN_GGUF, tensors_of, text_of

WEIRD = None, -1, 0, 1, 1 << 70, 0.5, "", "x", True, [], [{}], [0, 0, 0], {}, {"full_attention": 1}


def folder(name: str, **changes) -> MemoryCheckpoint:
    """The language model alone, as transformers saves it."""
    tensors = {key.replace("language_model.", ""): w for key, w in tensors_of(name).items()}
    return MemoryCheckpoint("huggingface", text_of(name) | changes, tensors)


@pytest.mark.parametrize("name", HYBRIDS)
def test_a_language_model_alone_has_the_shape_that_it_has_beside_a_vision_tower(name) -> None:
    nested = MemoryCheckpoint("huggingface", HYBRIDS[name], tensors_of(name))
    assert blueprint(folder(name)).shape == blueprint(nested).shape


@pytest.mark.parametrize(
    ("name", "spelling"), [*product(HYBRIDS, [folder]), *product(IN_GGUF, [converted])]
)
def test_weird_values_give_a_model_error_or_a_model(name, spelling) -> None:
    checkpoint, refused = spelling(name), 0
    for key in checkpoint.config:
        for value in WEIRD:
            try:
                blueprint(replace(checkpoint, config=checkpoint.config | {key: value}))
            except ModelError:
                refused += 1
    assert refused > 100


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("gemma4", "hidden_size_per_layer_input", 256),
        ("gemma4", "num_kv_shared_layers", 1),
        ("gemma4_edge", "num_kv_shared_layers", 6),
        ("gemma4_edge", "pad_token_id", 5),
        ("gemma3", "attn_logit_softcapping", 50.0),
        ("gemma3", "use_bidirectional_attention", True),
        ("gemma4", "use_bidirectional_attention", "all"),
        ("lfm2", "conv_bias", True),
        ("lfm2", "layer_types", ["conv", "sliding_attention", "conv"]),
        ("minicpm5_moe", "use_gated_attention", False),
        ("minicpm5_moe", "n_group", 2),
        ("minicpm5_moe", "scoring_func", "softmax"),
        ("minicpm5_moe", "topk_method", "group_limited_greedy"),
        ("minicpm5_moe", "mlp_layer_types", ["sparse", "dense", "sparse"]),
        ("minicpm5_moe", "scale_emb", 12),
        ("qwen3_5", "attn_output_gate", False),
        ("qwen3_5", "linear_value_head_dim", 32),
        ("qwen3_5_moe", "mlp_only_layers", [0]),
        ("qwen3_next", "norm_topk_prob", False),
        ("qwen3_next", "use_sliding_window", True),
        ("qwen3_5_moe", "output_gate_type", "sigmoid"),
        ("qwen4", "ple_layer_ids", [1]),
        ("qwen4_moe", "hc_count", 9),
        ("qwen4_moe", "hidden_act", "gelu"),
        ("qwen4_moe", "indexer_compress_ratio", 8),
        ("qwen4_moe", "indexer_kv_heads", 2),
        ("qwen4_moe", "ngram_size", 5),
        ("qwen4_moe", "output_gate_type", "tanh"),
        ("qwen4_moe", "ple_layer_ids", [1, 2]),
        ("qwen4_moe", "ple_layer_ids", [3]),
    ],
)
def test_what_would_be_computed_differently_is_refused_by_name(name, key, value) -> None:
    with pytest.raises(UnsupportedModel, match=key):
        blueprint(folder(name, **{key: value}))


def test_nvfp4_is_refused_by_name() -> None:
    packing = {"quant_method": "modelopt", "quant_algo": "NVFP4"}
    with pytest.raises(UnsupportedModel, match="NVFP4"):
        check_quantization({"quantization_config": packing}, "hf:org/name")


def test_gemmas_heads_may_be_given_per_layer() -> None:
    full = {"2": {"head_dim": 64, "num_key_value_heads": 1}}
    listed = folder(
        "gemma4", per_layer_config=full, global_head_dim=None, num_global_key_value_heads=None
    )
    assert blueprint(listed).shape == blueprint(folder("gemma4")).shape


def qwen4_file(changes: dict) -> MemoryCheckpoint:
    checkpoint = converted("qwen4_moe")
    return replace(checkpoint, config=checkpoint.config | changes)


@pytest.mark.parametrize("ratios", [[0, 0, 4, 4], [0, 0, 0, 4]])
def test_qwen4s_gguf_file_has_the_mixers_and_ngrams_of_its_folder(ratios) -> None:
    """The second list is what the converter writes under transformers 5."""
    found = blueprint(qwen4_file({"qwen4exp.attention.compress_ratios": ratios})).shape
    shape = blueprint(folder("qwen4_moe")).shape
    for field in "mixers", "streams", "ngrams":
        assert getattr(found, field) == getattr(shape, field)


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"qwen4exp.attention.compress_ratios": [0, 0, 0, 0]}, "does not record the block size"),
        ({"qwen4exp.attention.compress_ratios": [0, 0, 4, 8]}, "compress_ratios"),
        ({"tokenizer.ggml.tokens": ["<|im_end|>"] * 272}, "ends its n-grams at"),
        ({"qwen4exp.ple.layers": [0, 1]}, r"ple\.layers"),
    ],
)
def test_a_qwen4_file_that_would_run_differently_is_refused(changes, says) -> None:
    with pytest.raises(UnsupportedModel, match=says):
        blueprint(qwen4_file(changes))


def test_qwen4s_ngrams_end_at_the_first_end_token_of_the_language_model() -> None:
    config = HYBRIDS["qwen4_moe"] | {"eos_token_id": 2}
    shape = blueprint(MemoryCheckpoint("huggingface", config, tensors_of("qwen4_moe"))).shape
    assert shape.ngrams.eos_token == text_of("qwen4_moe")["eos_token_id"][0] != 2


def test_qwen4s_preview_differs_only_in_its_names() -> None:
    kinds = ["linear_attention", "linear_attention", "indexed_attention"]
    preview = blueprint(folder("qwen4_moe", model_type="qwen4_exp_text", layer_types=kinds)).shape
    assert structs.replace(preview, family="qwen4_moe") == blueprint(folder("qwen4_moe")).shape


def test_minicpms_dense_layers_may_be_listed() -> None:
    kinds = ["dense", "sparse", "sparse"]
    listed = folder("minicpm5_moe", mlp_layer_types=kinds, first_k_dense_replace=None)
    assert blueprint(listed).shape == blueprint(folder("minicpm5_moe")).shape


def test_qwens_experts_may_be_tensors_of_their_own() -> None:
    fused, apart = folder("qwen3_5_moe"), folder("qwen3_5_moe")
    for key in [key for key in apart.tensors if ".experts." in key and "mtp" not in key]:
        prefix, _, which = key.rpartition(".")
        parts = which.split("_")[:-1]
        for index, expert in enumerate(apart.tensors.pop(key)):
            for part, rows in zip(parts, np.split(expert, len(parts)), strict=True):
                apart.tensors[f"{prefix}.{index}.{part}_proj.weight"] = rows
    np.testing.assert_equal(blueprint(apart).expert(2, 5), blueprint(fused).expert(2, 5))


def test_older_gguf_files_of_qwen3_next_keep_q_k_v_and_z_in_one_matrix() -> None:
    split, packed = converted("qwen3_next"), converted("qwen3_next")
    for at in (0, 2):
        del (
            packed.tensors[f"blk.{at}.attn_qkv.weight"],
            packed.tensors[f"blk.{at}.attn_gate.weight"],
        )
        rows = tensors_of("qwen3_next")[f"model.layers.{at}.linear_attn.in_proj_qkvz.weight"]
        packed.tensors[f"blk.{at}.ssm_in.weight"] = rows
    np.testing.assert_equal(blueprint(packed).trunk(2), blueprint(split).trunk(2))


def test_granite_4_without_mamba_layers_is_granite() -> None:
    changes = {"model_type": "granitemoehybrid", "position_embedding_type": "rope"}
    changes |= {"shared_intermediate_size": 256, "num_local_experts": 0, "mamba_d_state": 256}
    fourth = huggingface("granite", layer_types=["attention"] * 3, **changes)
    for at in (f"model.layers.{layer}." for layer in range(3)):
        gate, up, down = (
            fourth.tensors.pop(f"{at}mlp.{n}_proj.weight") for n in ("gate", "up", "down")
        )
        fourth.tensors[f"{at}shared_mlp.input_linear.weight"] = np.vstack([gate, up])
        fourth.tensors[f"{at}shared_mlp.output_linear.weight"] = down
    np.testing.assert_equal(
        blueprint(fourth).expert(1, 0), blueprint(huggingface("granite")).expert(1, 0)
    )
    fourth.config["layer_types"][1] = "mamba"
    with pytest.raises(UnsupportedModel, match="mamba"):
        blueprint(fourth)
