"""Qwen4 from the GGUF file of llama.cpp's converter, in each form in which it can be published."""

from dataclasses import replace
from pathlib import Path

import numpy as np
from huggingface_hub import constants

from coeld.engine.serving.bench.measure import logits_of
from coeld.importing.formats.gguf import TABLE
from coeld.importing.importer import Precision
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons.hub_server import running_hub
from lab.models.hybrid_gguf import GOLDEN, converted
from lab.models.importing import import_file
from lab.models.tiny_files import Type, write_gguf
from tests.harness.open_models import imported


def test_the_tokens_are_those_of_llama_cpp(tmp_path: Path) -> None:
    golden = np.load(GOLDEN.with_name("llama_cpp.npz"))
    prompt, answer, expected = (golden[key] for key in ("prompt", "answer", "last_logits"))
    file = write_gguf(tmp_path / "m.gguf", converted("qwen4_moe"))
    tokens = [*prompt.tolist(), *answer[:-1].tolist()]
    model = imported(tmp_path, file, Precision(32, 32))
    logits = logits_of(model, tokens, range(len(prompt) - 1, len(tokens)))
    assert logits.argmax(-1).tolist() == answer.tolist()
    assert np.abs(logits[-len(expected) :] - expected).max() < 1e-3 * np.abs(expected).max()


def separated(tensors: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Returns the tensors as older converters write them, with no matrices joined."""
    found = {}
    for name, value in tensors.items():
        stem, joined = name.rsplit(".", 2)[0], name.split(".")[-2]
        if joined.endswith("_down_inject"):
            halves, at = (joined.removesuffix("_inject"), joined.replace("down_", "")), -4
        elif joined == "attn_qkv_gate":
            halves, at = ("attn_qkv", "attn_gate"), -512
        elif joined == "ssm_beta_alpha":
            halves, at = ("ssm_beta", "ssm_alpha"), 8
        else:
            found[name] = value
            continue
        found |= zip(
            (f"{stem}.{half}.weight" for half in halves), np.split(value, [at]), strict=True
        )
    return found


def test_all_forms_of_the_file_give_the_same_model(tmp_path: Path, monkeypatch) -> None:
    whole, store, folder = converted("qwen4_moe"), Store(tmp_path / "store"), tmp_path / "files"
    folder.mkdir()
    without_table = {name: value for name, value in whole.tensors.items() if name != TABLE}
    table = replace(whole, tensors={TABLE: whole.tensors[TABLE]})
    write_gguf(folder / "ple-m-Q8_0.gguf", table, Type.Q8_0)
    files = [
        write_gguf(tmp_path / "whole.gguf", whole, Type.Q8_0),
        write_gguf(
            tmp_path / "old.gguf", replace(whole, tensors=separated(whole.tensors)), Type.Q8_0
        ),
        write_gguf(
            folder / "no-ple-m-Q8_0.gguf", replace(whole, tensors=without_table), Type.Q8_0, 40
        ),
    ]
    first, *others = (import_file(store, file, f"m{at}") for at, file in enumerate(files))
    assert all(other.blobs() == first.blobs() for other in others)

    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    with running_hub() as hub:
        hub.repositories["tiny/m-GGUF"] = folder
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        words = ["hf:tiny/m-GGUF:Q8_0", "--name", "fetched", "--store", str(store.root)]
        assert main(["model", "add", *words]) == 0
    assert {ref.sha256 for ref in first.blobs()} <= {
        ref.sha256 for ref in store.manifest("fetched").blobs()
    }
