"""Valid GGUF files that differ from what llama.cpp's converter writes by default."""

import json
import struct
from dataclasses import replace
from pathlib import Path

import gguf
import numpy as np
import pytest

from coeld.errors import UnsupportedModel
from coeld.importing.encoders.encoder_import import open_local
from coeld.importing.families import blueprint
from coeld.store.chat_template import compile_template
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models.hybrid_gguf import converted
from lab.models.memory_checkpoint import MemoryCheckpoint, gguf_spelling
from lab.models.tiny_files import write_gguf


def model_hash(folder: Path, name: str, checkpoint: MemoryCheckpoint) -> str:
    path = write_gguf(folder / f"{name}.gguf", checkpoint, gguf.GGMLQuantizationType.Q8_0)
    assert main(["model", "add", str(path), "--name", name, "--store", str(folder / "s")]) == 0
    return Store(folder / "s").manifest(name).hash


@pytest.mark.parametrize(
    ("spelling", "name"),
    [
        (gguf_spelling, "llama"),
        (gguf_spelling, "qwen2"),
        (converted, "qwen3_5"),
        (converted, "gemma4"),
    ],
)
def test_fused_qkv_tensors_give_the_same_model(tmp_path, spelling, name) -> None:
    plain = spelling(name)
    tensors = dict(plain.tensors)
    for key in [key for key in tensors if ".attn_v." in key]:
        parts = [tensors.pop(key.replace("attn_v", f"attn_{part}")) for part in "qkv"]
        tensors[key.replace("attn_v", "attn_qkv")] = np.concatenate(parts)
    fused = replace(plain, tensors=tensors)
    assert model_hash(tmp_path, "fused", fused) == model_hash(tmp_path, "plain", plain)


def ollamas_qwen(reordered: bool = True) -> MemoryCheckpoint:
    plain = converted("qwen3_5")
    keys = {
        "block_count": 3,
        "attention.head_count_kv": [0, 2, 0],
        "image_token_id": 270,
        "mrope_sections": [3, 3, 2],
        "rope.mrope_interleaved": True,
        "rope.mrope_section": [3, 3, 2],
        "ssm.v_head_reordered": reordered,
        "vision.block_count": 1,
        "vision_start_token_id": 271,
    }
    config = {key: value for key, value in plain.config.items() if not key.endswith("_layers")}
    config |= {f"qwen35.{key}": value for key, value in keys.items()}
    tensors = {k.removesuffix(".bias"): w for k, w in plain.tensors.items() if "blk.3." not in k}
    tensors |= dict.fromkeys(("v.pos_embed.weight", "mtp.fc.weight"), np.ones((4, 32)))
    return MemoryCheckpoint("gguf", config, tensors)


def test_ollamas_own_qwen_gives_the_same_model(tmp_path, capsys) -> None:
    found = model_hash(tmp_path, "ollama", ollamas_qwen())
    printed = "".join(capsys.readouterr())
    assert "without its draft head" in printed
    assert "damaged" not in printed
    assert found == model_hash(tmp_path, "plain", converted("qwen3_5"))


def test_another_order_of_value_heads_is_refused(tmp_path) -> None:
    with pytest.raises(UnsupportedModel, match="v_head_reordered"):
        blueprint(open_local(write_gguf(tmp_path / "m.gguf", ollamas_qwen(reordered=False))))


@pytest.mark.parametrize(
    ("keys", "obstacle"),
    [
        ({"general.architecture": "bitnet-b1.58"}, "family 'bitnet-b1.58'"),
        ({"llama.attention.causal": False}, "attention.causal"),
        ({}, "type I2_S"),
    ],
)
def test_a_type_is_refused_only_if_another_would_help(tmp_path, keys, obstacle) -> None:
    plain, name = gguf_spelling("llama"), b"blk.0.attn_q.weight"
    path = write_gguf(tmp_path / "m.gguf", replace(plain, config=plain.config | keys))
    data = bytearray(path.read_bytes())
    struct.pack_into("<I", data, data.index(name) + len(name) + struct.calcsize("<IQQ"), 36)
    path.write_bytes(data)
    with pytest.raises(UnsupportedModel, match=obstacle):
        open_local(path)


def test_a_folder_is_refused_for_its_family_before_its_quantization(tmp_path) -> None:
    config = {"model_type": "bitnet", "quantization_config": {"quant_method": "awq"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(UnsupportedModel, match="family 'bitnet'"):
        open_local(tmp_path)


def test_ollamas_qwen_with_an_appended_draft_block_gives_the_same_model(tmp_path) -> None:
    plain = converted("qwen3_5")
    config = {key: value for key, value in plain.config.items() if not key.endswith("nt_layers")}
    own = replace(plain, config=config | {"qwen35.attention.head_count_kv": [0, 2, 0]})
    assert model_hash(tmp_path, "ollama", own) == model_hash(tmp_path, "plain", plain)


def gemma(name: str, kind: str, **keys: object) -> MemoryCheckpoint:
    """Returns a file with a tokenizer of this kind, in llama.cpp's layout."""
    plain = converted(name)
    rows = len(plain.tensors["token_embd.weight"])
    control = "<pad>", "<eos>", "<bos>", "<start_of_turn>", "<end_of_turn>"
    words = [*control, *(f"<0x{byte:02X}>" for byte in range(256)), "▁", "a", "b", "c", "ab", "bc"]
    vocabulary = {
        "model": kind,
        "tokens": [*words, *(f"<unused{n}>" for n in range(rows - len(words)))],
        "token_type": [3] * len(control) + [6] * 256 + [1] * (rows - 256 - len(control)),
        "scores": [*map(float, range(rows))],
        "merges": ["a b", "b c"],
        "bos_token_id": 2,
        "eos_token_id": 1,
    }
    config = plain.config | {f"tokenizer.ggml.{key}": each for key, each in vocabulary.items()}
    return replace(plain, config=config | keys)


def test_ollamas_own_gemma_3_gives_the_same_model_and_can_chat(tmp_path) -> None:
    plain = gemma("gemma3", "llama")
    left_out = "epsilon", "rope.freq_base", "rope.scaling"
    config = {k: v for k, v in plain.config.items() if not any(each in k for each in left_out)}
    config |= {"gemma3.rope.local.freq_base": 5000.0, "gemma3.mm.tokens_per_image": 256}
    for key, last in ("tokens", "<image_soft_token>"), ("scores", 0.0), ("token_type", 3):
        config[f"tokenizer.ggml.{key}"] = [*config[f"tokenizer.ggml.{key}"], last]
    tensors = plain.tensors | {"v.post_layernorm.weight": np.ones(32)}
    model_hash(tmp_path, "ollama", MemoryCheckpoint("gguf", config, tensors))
    model_hash(tmp_path, "plain", plain)
    store = Store(tmp_path / "s")
    own, usual = map(store.manifest, ("ollama", "plain"))
    for field in "shape", "trunk", "experts", "tokenizer":
        assert getattr(own, field) == getattr(usual, field)
    turns = zip(("system", "user", "assistant", "user"), "SUAV", strict=True)
    prompt = compile_template(store.blob_path(own.chat_template).read_text()).render(
        messages=[{"role": role, "content": text} for role, text in turns],
        bos_token="<bos>",
        add_generation_prompt=True,
    )
    assert prompt.split("<start_of_turn>") == [
        "<bos>",
        "user\nS\n\nU<end_of_turn>\n",
        "model\nA<end_of_turn>\n",
        "user\nV<end_of_turn>\n",
        "model\n",
    ]


def test_ollamas_own_gemma_4_gives_the_same_model_and_tokenizer(tmp_path) -> None:
    own = gemma("gemma4", "llama", **{"gemma4.audio.block_count": 1})
    tensors = {
        name.replace("ffn_down_exps.scale", "ffn_gate_inp.per_expert_scale"): values
        for name, values in own.tensors.items()
    } | dict.fromkeys(("a.conv.weight", "v.pos.weight"), np.ones(32))
    found = model_hash(tmp_path, "ollama", replace(own, tensors=tensors))
    assert found == model_hash(tmp_path, "plain", gemma("gemma4", "gemma4"))
