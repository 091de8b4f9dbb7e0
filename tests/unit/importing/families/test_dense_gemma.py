"""What published files of dense Gemma leave out or add. Their logits are tested in tests/golden."""

import json

import numpy as np
import pytest
from msgspec import structs

from coeld.engine.core.sampler import Sampler
from coeld.engine.serving.sampling_defaults import sampling_of
from coeld.importing.families import blueprint
from coeld.importing.formats.gguf_vocabulary import read_vocabulary
from coeld.importing.formats.hf_folder import HfFolder
from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_shape
from coeld.planning.shape import from_config
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.requests import GenerationRequest
from lab.models.memory_checkpoint import MemoryCheckpoint
from lab.models.replicas import Replica
from lab.models.tiny_checkpoints import write_shards
from lab.models.tiny_hybrids import HYBRIDS, stored, tensors_of, text_of, write_hybrid

FOUR_B = catalogue_shape(lookup("gemma-3-4b"))


@pytest.mark.parametrize(
    ("sizes", "scalar"),
    [({}, 256), ({"layers": 62, "hidden": 5376, "heads": 32, "head_dim": 128}, 168)],
)
def test_what_a_gguf_file_of_gemma_3_omits_is_as_in_llama_cpp(sizes, scalar) -> None:
    replica = Replica(structs.replace(FOUR_B, **sizes), "F32")
    keys = replica.keys | {"vision.block_count": 27, "mm.tokens_per_image": 256}
    config = {f"gemma3.{k}": v for k, v in keys.items()} | {"general.architecture": "gemma3"}
    tensors = {name: np.broadcast_to(0, shape) for name, (shape, _) in replica.tensors.items()}
    shape = blueprint(MemoryCheckpoint("gguf", config, tensors)).shape
    assert [mixer.window for mixer in shape.mixers[:12]] == [*[1024] * 5, 0] * 2
    assert (shape.attention_scale, shape.context_max) == (scalar**-0.5, 131_072)
    middle = shape.head_dim // 4
    assert shape.rope.inverse_frequencies[middle] == pytest.approx(1e4**-0.5)
    assert shape.mixer(5).rope.inverse_frequencies[middle] == pytest.approx(1e6**-0.5 / 8)


def test_a_config_of_gemma_3_may_rely_on_the_defaults_of_transformers() -> None:
    text = {"hidden_size": 2560, "intermediate_size": 10240, "num_hidden_layers": 34}
    text |= {"rope_scaling": {"factor": 8.0, "rope_type": "linear"}, "sliding_window": 1024}
    found = from_config({"model_type": "gemma3", "text_config": text}, FOUR_B.name)
    assert found == structs.replace(FOUR_B, source="", vocab=262_208)


def test_gemma_3_is_the_same_as_transformers_4_and_5_save_it() -> None:
    tensors = tensors_of("gemma3")
    older = {
        k.replace("model.language_model", "language_model.model"): w for k, w in tensors.items()
    }
    newer = {k: v for k, v in text_of("gemma3").items() if "rope" not in k and "pattern" not in k}
    newer["layer_types"] = ["sliding_attention", "full_attention", "sliding_attention"]
    newer["rope_parameters"] = {
        "full_attention": {"factor": 8.0, "rope_type": "linear", "rope_theta": 1e6},
        "sliding_attention": {"rope_type": "default", "rope_theta": 5000.0},
    }
    expected = blueprint(MemoryCheckpoint("huggingface", HYBRIDS["gemma3"], older)).shape
    assert blueprint(MemoryCheckpoint("huggingface", newer, tensors)).shape == expected


def test_a_text_model_needs_no_row_for_the_image_token(tmp_path) -> None:
    path = write_hybrid(tmp_path, "gemma3") / "tokenizer.json"
    tokenizer = json.loads(path.read_text())
    added = tokenizer["added_tokens"]
    rows = 1 + max(*tokenizer["model"]["vocab"].values(), added[-1]["id"])
    expected = HfFolder(tmp_path).vocabulary(rows)
    added.append(added[-1] | {"id": rows, "content": "<image_soft_token>"})
    path.write_text(json.dumps(tokenizer))
    assert HfFolder(tmp_path).vocabulary(rows) == expected


def test_a_gguf_vocabulary_keeps_its_suppressed_tokens_and_adds_no_space() -> None:
    keys = {"model": "llama", "tokens": [*"abc"], "scores": [0.0] * 3, "suppress_tokens": [9, 1]}
    config = {f"tokenizer.ggml.{key}": value for key, value in keys.items()}
    file = MemoryCheckpoint("gguf", config | {"general.architecture": "gemma3"}, {})
    words = read_vocabulary(file, 3)
    assert words.suppress_tokens == (1,)
    assert b"Prepend" not in words.json


def test_the_12b_is_installed_for_text_and_never_samples_its_markers(tmp_path, capsys) -> None:
    name, store = "gemma4_unified", Store(tmp_path / "store")
    folder = write_hybrid(tmp_path / "m", name)
    config = HYBRIDS[name] | {"vision_config": {"patch_size": 16}}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "generation_config.json").write_text('{"suppress_tokens": [7, 6]}')
    tower = {"model.vision_embedder.pos_embedding": np.ones((4, 32), "f4")}
    write_shards(folder, stored(tensors_of(name) | tower))
    assert main(["model", "add", str(folder), "--bits", "32", "--store", str(store.root)]) == 0
    printed = "".join(capsys.readouterr())
    assert "text only: m has a vision encoder of the type 'gemma4_unified'" in printed
    assert "suppress_tokens" not in printed
    for temperature in 0, 1:
        ask = GenerationRequest(temperature=temperature, seed=1, logit_bias={7: 100})
        sampler = Sampler(sampling_of(ask, {}, store.manifest("m").suppress_tokens))
        assert sampler.choose(50 * np.arange(8, dtype="f4")) == 5
