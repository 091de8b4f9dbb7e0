"""An import uses each tensor and file of its source, refuses it, or names it to the user."""

import json
import os
import shutil
from functools import partial
from pathlib import Path
from random import Random

import numpy as np
import pytest

from coeld.agent.shared_state.alias_file import set_own_defaults
from coeld.errors import ModelError
from coeld.importing import omissions
from coeld.importing.encoders.encoder_import import open_local
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.install import install
from coeld.importing.install_options import InstallHooks, InstallOptions
from coeld.importing.sources.resolve import resolve
from coeld.importing.sources.stamps import is_imported_from
from coeld.store.manifest import Manifest
from coeld.store.store import STAMPS, Store
from lab.models import tiny_hybrids
from lab.models.hybrid_gguf import converted
from lab.models.memory_checkpoint import MemoryCheckpoint, gguf_spelling
from lab.models.rewriting import rewrite, tensors_in
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_encoders import write_encoder, write_reranker
from lab.models.tiny_files import write_gguf
from lab.models.tiny_vision import write_seeing
from lab.sizes import sized

QUICK = {
    "tied": partial(write_folder, name="llama"),
    "vision": partial(write_seeing, family="idefics3"),
    "encoder": write_encoder,
    "reranker": write_reranker,
    "gguf-draft-head": lambda path: write_gguf(path, converted("qwen3_5")),
}
SOURCES = QUICK | {
    "sharded": partial(write_folder, name="mixtral"),
    "draft-head": partial(tiny_hybrids.write_hybrid, name="qwen3_5_moe"),
    "ngram-table": partial(tiny_hybrids.write_hybrid, name="qwen4_moe"),
    "gemma-vision": partial(write_seeing, family="gemma4"),
    "qwen-vision": partial(write_seeing, family="qwen3_5"),
    "gguf": lambda path: write_gguf(path, gguf_spelling("llama")),
}
CASES = [
    pytest.param(kind, seed, marks=() if kind in QUICK and not seed else pytest.mark.slow)
    for kind in SOURCES
    for seed in range(sized(1, 6))
]


def add(source, store, **options):
    """Return the manifest, or None after a refusal, and all that the user reads."""
    lines = []
    hooks = InstallHooks(
        progress=lambda *_: None,
        notify=lines.append,
        disk_full_advice=str,
        save_defaults=set_own_defaults,
    )
    try:
        found = install(
            Store(store), resolve(str(source)), "m", InstallOptions(bits=32, **options), hooks
        )
    except ModelError as exc:
        return None, str(exc)
    return found, "\n".join(lines)


def blobs(manifest):
    return manifest.blobs() if isinstance(manifest, Manifest) else manifest.files()


@pytest.mark.parametrize(("kind", "seed"), CASES)
def test_every_tensor_has_an_effect_or_is_named(tmp_path, monkeypatch, kind, seed):
    rng, path = Random(f"{kind}/{seed}"), SOURCES[kind](tmp_path / "source")
    tensors = tensors_in(path)
    rewrite(path, tensors)
    names = {tensor.offset: name for name, tensor in open_local(path).tensors.items()}
    read, read_bytes = set(), Checkpoint.read_bytes

    def recorded(source, name, *rows):
        read.add(names[source.tensors[name].offset])  # a draft head is read under other names
        return read_bytes(source, name, *rows)

    monkeypatch.setattr(omissions, "NAMES_MAX", len(tensors))
    monkeypatch.setattr(Checkpoint, "read_bytes", recorded)
    before, output = add(path, tmp_path / "before")
    monkeypatch.setattr(Checkpoint, "read_bytes", read_bytes)
    assert before, output
    unread = {name for name in tensors.keys() - read if not name.endswith("position_ids")}
    assert {name for name in tensors if repr(name) in output} == unread

    changed = rng.choice(sorted(name for name in read if tensors[name].dtype == np.float32))
    rewrite(path, tensors | {changed: tensors[changed] * np.float32(1.5)})
    after, output = add(path, tmp_path / "changed")
    assert (after.hash, blobs(after)) != (before.hash, blobs(before)), changed

    modules = {name.rsplit(".", depth)[0] for name in tensors for depth in (2, 3, 4)}
    extra = f"{rng.choice(sorted(modules))}.extra.weight"
    rewrite(path, tensors | {extra: np.ones(32, np.float32)})
    assert repr(extra) in add(path, tmp_path / "extra")[1]


FILES = [
    ("lora.safetensors", {}, "lora.safetensors"),
    ("Modelfile", {}, "Modelfile"),
    ("additional_chat_templates/tool_use.jinja", {}, "additional_chat_templates"),
    ("added_tokens.json", {"<room>": 300}, "<room>"),
    ("chat_template.json", {"chat_template": "other"}, "chat_template.json"),
    ("special_tokens_map.json", {"eos_token": "<done>"}, "special_tokens_map.json"),
    ("generation_config.json", {"bad_words_ids": [5]}, "bad_words_ids"),
    ("generation_config.json", {"stop_strings": ["END"]}, "stop_strings"),
    ("tokenizer_config.json", {"add_eos_token": True}, "add_eos_token"),
    ("tokenizer_config.json", {"chat_template": [{"name": "tool_use"}]}, "tool_use"),
]


@pytest.mark.parametrize("seed", range(4))
def test_exactly_the_files_that_would_change_the_behaviour_are_named(tmp_path, seed):
    folder, chosen = (
        write_folder(tmp_path / "source", "llama"),
        Random(seed).sample(FILES, 3 * seed),
    )
    irrelevant = ["training_args.bin", "LICENSE", "checkpoint-5/adapter_config.json", "merges.txt"]
    for name, value, _ in [*chosen, *((name, {}, "") for name in irrelevant)]:
        path = folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | value))
    manifest, output = add(folder, tmp_path / "store")
    assert manifest, output
    assert {word for *_, word in FILES if word in output} == {word for *_, word in chosen}
    assert ("warning" in output) == bool(chosen)


def test_a_head_is_used_if_one_weight_differs_from_the_embedding(tmp_path):
    folder = write_folder(tmp_path / "source", "llama")
    tensors = tensors_in(folder)
    head = tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].copy()
    base = add(folder, tmp_path / "base")[0]
    rewrite(folder, tensors)
    assert add(folder, tmp_path / "twice")[0].hash == base.hash
    head[-1, -1] += 1
    untied = write_folder(tmp_path / "untied", "llama", tie_word_embeddings=False)
    for each in folder, untied:
        rewrite(each, tensors)
    assert add(folder, tmp_path / "a")[0].hash == add(untied, tmp_path / "b")[0].hash != base.hash


def test_a_fine_tune_of_only_the_vision_encoder_is_an_update(tmp_path):
    folder = write_seeing(tmp_path / "source", "idefics3")
    before, tensors = add(folder, tmp_path / "store")[0], tensors_in(folder)
    rewrite(folder, {name: w * 2 if "connector" in name else w for name, w in tensors.items()})
    assert add(folder, tmp_path / "store", update=True)[0].vision != before.vision


def test_any_file_of_the_tokenizer_makes_a_folder_another_source(tmp_path):
    folder, store = write_folder(tmp_path / "out", "llama"), Store(tmp_path / "store")
    manifest = add(folder, store.root)[0]
    (folder / "tokenizer-compat").mkdir()
    for name in "special_tokens_map.json", "added_tokens.json", "tokenizer-compat/tokenizer.json":
        assert is_imported_from(store, manifest, resolve(str(folder)))
        (folder / name).write_text("{}")
        assert not is_imported_from(store, manifest, resolve(str(folder))), name
        (folder / name).unlink()


def test_a_folder_with_other_weights_is_not_taken_for_the_installed_one(tmp_path):
    def is_installed(path):
        return is_imported_from(store, manifest, resolve(str(path)))

    older, folder = (write_folder(tmp_path / run / "out", "llama") for run in "ab")
    os.utime(older / "model.safetensors", (1, 1))
    store = Store(tmp_path / "store")
    manifest = add(folder, store.root)[0]
    (folder / "README.md").write_text("Notes.")
    assert (is_installed(folder), is_installed(older)) == (True, False)
    os.utime(folder / "model.safetensors", ns=(0, store.installed_ns("m") + 1))
    assert not is_installed(folder)
    assert "nothing to update" in add(folder, store.root, update=True)[1]
    assert is_installed(folder)
    shutil.rmtree(store.root / STAMPS)
    assert not is_installed(folder), "in a store of an earlier release, the newer file decides"


def test_what_is_no_model_is_named_with_a_remedy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_folder(Path("both"), "llama")
    Path("adapter").mkdir()
    keys = {"general.architecture": "llama", "general.type": "adapter"}
    write_gguf(Path("lora.gguf"), MemoryCheckpoint("gguf", keys, {"w.lora_a": np.ones(32)}))
    for name, text in {
        "both/adapter_config.json": "{}",
        "adapter/adapter_config.json": "{}",
        "Modelfile": "# mine\nFROM llama3.2",
        "cloned.gguf": "version https://git-lfs.github.com/spec/v1",
        "page.gguf": "<!DOCTYPE html>",
    }.items():
        Path(name).write_text(text)
    for source, words in {
        "both": "merge_and_unload",
        "adapter": "merge_and_unload",
        "lora.gguf": "llama-export-lora",
        "Modelfile": "ollama create",
        "both/model.safetensors": "Name its folder",
        "both/config.json": "Name its folder",
        "cloned.gguf": "git lfs pull",
        "page.gguf": "a web page",
    }.items():
        manifest, output = add(source, tmp_path / "store")
        assert (manifest, words in output, "damaged" in output) == (None, True, False), output
