"""Draft heads are installed with their model or later, and never change its hash."""

import json
from pathlib import Path

import gguf
import pytest
from msgspec.structs import replace

from coeld.errors import BadModelFile
from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models.hybrid_gguf import converted
from lab.models.tiny_files import write_gguf


def file_of(path: Path, name: str = "qwen3_5_moe", without: tuple[str, ...] = ()) -> Path:
    checkpoint = converted(name)
    checkpoint.tensors = {n: w for n, w in checkpoint.tensors.items() if not n.startswith(without)}
    return write_gguf(path, checkpoint, gguf.GGMLQuantizationType.Q8_0)


def add(store: Store, source: Path, *options: str) -> int:
    return main(["model", "add", str(source), "--name", "m", "--store", str(store.root), *options])


def test_a_file_with_only_the_head_is_added_from_the_hub(hub, store, tmp_path) -> None:
    assert add(store, file_of(tmp_path / "bare.gguf", without=("blk.3.",))) == 0
    (folder := tmp_path / "repository/MTP").mkdir(parents=True)
    file_of(folder / "mtp-m.gguf", without=("blk.0.", "blk.1.", "blk.2."))
    hub.repositories["org/m-GGUF"] = folder.parent
    assert add(store, "hf:org/m-GGUF:mtp-m.gguf", "--draft-head") == 0
    assert store.manifest("m").draft_head


def test_a_head_that_is_added_later_is_the_same_and_keeps_the_hash(tmp_path, capsys) -> None:
    whole, later = Store(tmp_path / "whole"), Store(tmp_path / "later")
    bare = file_of(tmp_path / "bare.gguf", without=("blk.3.",))
    assert add(whole, file_of(tmp_path / "m.gguf")) == add(later, bare) == 0
    expected, before = whole.manifest("m"), later.manifest("m")
    assert (before.hash, before.draft_head) == (expected.hash, None)
    assert "draft_head" not in before.to_json()
    assert before.demand() == expected.demand()

    dense = file_of(tmp_path / "dense.gguf", "qwen3_5")
    for source, why in {bare: "has no draft head", dense: "of another model"}.items():
        assert add(later, source, "--draft-head") == 1
        assert why in capsys.readouterr().err
    only_head = file_of(tmp_path / "mtp.gguf", without=("blk.0.", "blk.1.", "blk.2."))
    assert add(later, only_head, "--draft-head") == 0
    after = later.manifest("m")
    assert (after.hash, after.draft_head) == (expected.hash, expected.draft_head)
    assert not later.unused_blobs()
    assert add(later, only_head, "--draft-head") == 1
    assert "has its draft head already" in capsys.readouterr().err

    damaged = json.loads(after.to_json())
    damaged["draft_head"]["experts"].pop()
    with pytest.raises(BadModelFile, match="experts"):
        parse_manifest(json.dumps(damaged))


def test_a_low_bit_head_raises_the_format_but_keeps_the_hash(store, tmp_path) -> None:
    """Older releases then say that another version has imported the model, not that it is bad."""
    add(store, file_of(tmp_path / "m.gguf"))
    before = store.manifest("m")
    trunk = before.draft_head.trunk
    tensors = trunk.tensors | {"o.w": replace(trunk.tensors["o.w"], layout="Q2_0")}
    head = replace(before.draft_head, trunk=replace(trunk, tensors=tensors))
    after = replace(before, draft_head=head)
    assert (before.format, json.loads(after.to_json())["format"], after.hash) == (5, 7, before.hash)


@pytest.mark.parametrize("missing", ["blk.3.nextn.hnorm", "blk.3.attn_k."])
def test_a_model_with_a_damaged_head_is_installed_without_it(
    store, tmp_path, capsys, missing
) -> None:
    assert add(store, file_of(tmp_path / "m.gguf", without=(missing,))) == 0
    assert store.manifest("m").draft_head is None
    assert "without its draft head" in capsys.readouterr().err


def test_a_head_takes_the_block_size_of_the_trunk_if_it_has_none(store, tmp_path) -> None:
    checkpoint, key = converted("qwen4_moe"), "qwen4exp.attention.compress_ratios"
    checkpoint.config[key] = [4] * (len(checkpoint.config[key]) - 1) + [0]
    assert add(store, write_gguf(tmp_path / "m.gguf", checkpoint)) == 0
    assert store.manifest("m").draft_head
