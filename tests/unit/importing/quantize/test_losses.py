"""`coeld model add` names every loss of precision before it converts a weight."""

import re
from pathlib import Path

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_shape
from coeld.store.staging import Staging
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models import tiny_hybrids
from lab.models.memory_checkpoint import gguf_spelling
from lab.models.quantized import write_granite
from lab.models.replicas import Replica, Type, small
from lab.models.small_types import retyped
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_encoders import write_encoder
from lab.models.tiny_files import write_gguf
from lab.models.tiny_gguf import write_tiny_llama
from lab.models.tiny_vision import write_seeing

TRUNK, ENDS = "attention and shared experts", "the embedding and LM head"


@pytest.fixture
def add(tmp_path: Path, capsys, monkeypatch):
    """Returns what the command says before it reserves room for weights. Ctrl-C ends it there."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def run(source: Path, *options: str) -> str:
        with monkeypatch.context() as patch:
            patch.setattr(Staging, "reserve", interrupt)
            words = ["model", "add", str(source), "--store", str(tmp_path / "store"), *options]
            assert main(words) == 130
        return capsys.readouterr().err

    return run


@pytest.fixture(scope="module")
def q4_k(tmp_path_factory) -> Path:
    return granite(tmp_path_factory.mktemp("q4_k"), "Q4_K")


def rounded(said: str) -> dict[str, int]:
    lines = re.findall(r"^rounded to (\d) bits: (.*)", said, re.MULTILINE)
    return {what: int(bits) for bits, whats in lines for what in whats.split("; ")}


def granite(path: Path, kind: str, **others: str) -> Path:
    """Writes one layer of this type, with other types for the experts' gate, up or down."""
    experts = [each for part in ("gate", "up", "down") for each in (others.get(part, kind), kind)]
    return write_granite(path / "m.gguf", [*[kind] * 6, *experts], layers=1, experts=2)


def test_a_file_that_keeps_its_values_is_said_to_lose_nothing(add, tiny_gguf: Path) -> None:
    said = add(tiny_gguf)
    assert (rounded(said), "warning" in said) == ({}, False)


@pytest.mark.parametrize(
    ("floats", "what"),
    [("alpha|beta", "the gates of the recurrent layers"), ("alpha|out", f"part of {TRUNK}")],
)
def test_float_gates_alone_get_no_warning(add, tmp_path: Path, floats: str, what: str) -> None:
    replica = Replica(small(catalogue_shape(lookup("qwen3.6-35b-a3b"))))
    for name in filter(re.compile(f"ssm_({floats})").search, replica.tensors):
        replica.tensors[name] = replica.tensors[name][0], Type.F32
    said = add(replica.write(tmp_path / "m.gguf", hollow=True))
    assert (rounded(said)[f"{what} (from F32)"], "--bits 32" in said) == (8, TRUNK in what)


def test_the_catalogues_gemma_4_e2b_gets_no_warning(add, tmp_path: Path) -> None:
    replica = Replica(catalogue_shape(lookup("gemma-4-e2b")))
    said = add(replica.write(tmp_path / "m.gguf", hollow=True))
    assert rounded(said) == {"the projection of the per-layer embeddings (from F16)": 8}
    assert "--bits 32" not in said


def test_float_experts_in_a_quantized_file_get_a_warning(add, tmp_path: Path) -> None:
    said = add(granite(tmp_path, "Q8_0", down="F16"))
    assert rounded(said) == {"part of the experts (from F16)": 8}
    assert "warning: the source's float matrices are rounded" in said


@pytest.mark.parametrize(
    ("options", "losses", "cause"),
    [
        ("--trunk-bits 5", {TRUNK: 5}, None),
        ("--trunk-bits 32", {}, None),
        ("--bits 4", {"the experts": 4, TRUNK: 8, ENDS: 8}, None),
        ("--bits 32 --trunk-bits 32", {}, None),
        ("--slices 4", {"the experts": 8, TRUNK: 8, ENDS: 8}, "--slices 4 cuts"),
    ],
)
def test_what_the_options_round_is_named(add, q4_k: Path, options, losses, cause) -> None:
    said = add(q4_k, *options.split())
    assert rounded(said) == {f"{what} (from Q4_K)": bits for what, bits in losses.items()}
    assert re.findall(r"warning: (--slices . cuts|the source's)", said) == [cause] * bool(cause)


def test_the_report_agrees_with_what_is_stored(tmp_path: Path, capsys) -> None:
    source, store = granite(tmp_path, "Q4_1", down="F16"), Store(tmp_path / "store")
    assert main(["model", "add", str(source), "--store", str(store.root), "--trunk-bits", "5"]) == 0
    losses = {"part of the experts (from F16)": 8, f"{TRUNK} (from Q4_1)": 5}
    assert rounded(capsys.readouterr().err) == losses
    manifest = store.manifest("m")
    tensors = manifest.head.tensors | manifest.trunk[0].tensors | manifest.experts[0][0].tensors
    formats = [tensors[f"{name}.w"].format for name in ("head", "o", "up", "down")]
    assert formats == ["Q4_1", "Q5_0", "Q4_1", "Q8_0"]


def test_a_quantized_trunk_beside_float_experts_gets_a_warning(add, tmp_path: Path) -> None:
    said = add(granite(tmp_path, "Q4_1", gate="F16", up="F16", down="F16"))
    assert rounded(said)[f"{TRUNK} (from Q4_1)"] == 8
    assert "warning: its experts are not quantized" in said


@pytest.mark.parametrize("kind", ["", " (from F32)"])
def test_a_source_in_floats_is_rounded_without_a_warning(add, tmp_path: Path, kind: str) -> None:
    path = tmp_path / "m.gguf"
    said = add(write_gguf(path, gguf_spelling("llama")) if kind else write_folder(path, "llama"))
    assert rounded(said) == {what + kind: 8 for what in ("the experts", TRUNK, ENDS)}
    assert "are rounded" not in said


@pytest.mark.parametrize(
    ("write", "kind", "parts"),
    [
        (write_seeing, "idefics3", {"the vision encoder"}),
        (
            tiny_hybrids.write_hybrid,
            "qwen4_moe",
            {"the embedding table", "matrices of the draft head"},
        ),
        (lambda path, _: write_encoder(path), "", {"its matrices"}),
    ],
    ids=["vision", "qwen4", "embeddings"],
)
def test_every_other_part_is_named_too(add, tmp_path: Path, write, kind: str, parts) -> None:
    assert parts <= rounded(add(write(tmp_path / "source", kind))).keys()


def test_the_smallest_type_is_not_rounded(add, tmp_path: Path) -> None:
    base = write_tiny_llama(tmp_path / "base.gguf", 1, hidden=128, width=128)
    retyped(base, tmp_path / "m.gguf", "Q1_0")
    assert rounded(add(tmp_path / "m.gguf")) == {}
