"""A GGUF file that was converted without its n-gram table finds the table's own file."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from coeld.errors import BadModelFile
from coeld.importing.formats.gguf import TABLE, GgufFile
from coeld.importing.sources.hub_reference import parse_reference, select_gguf
from lab.models.memory_checkpoint import MemoryCheckpoint
from lab.models.tiny_files import Type, write_gguf

MULTIPLIERS = "qwen4exp.ple.layer_multipliers"
KEYS = {
    "general.architecture": "qwen4exp",
    "general.name": "A",
    "qwen4exp.ple.layers": [1],
    MULTIPLIERS: [(1 << 45) - 1, 3, 5],
}
ROWS = np.ones((64, 32), np.float32)


def model(path: Path, split_tensors: int = 0) -> Path:
    checkpoint = MemoryCheckpoint("gguf", KEYS, {"a": ROWS, "b": ROWS})
    return write_gguf(path, checkpoint, split_tensors=split_tensors)


def table(path: Path, kind: Type = Type.F32, changes: dict[str, Any] | None = None) -> Path:
    return write_gguf(path, MemoryCheckpoint("gguf", KEYS | (changes or {}), {TABLE: ROWS}), kind)


@pytest.mark.parametrize("split_tensors", [0, 1])
def test_the_table_named_like_the_model_is_taken_or_else_the_smallest(tmp_path, split_tensors):
    first = model(tmp_path / "no-ple-A-F32.gguf", split_tensors)
    twin, small = table(tmp_path / "ple-A-F32.gguf"), table(tmp_path / "A-ple.gguf", Type.Q8_0)
    table(tmp_path / "A-ple-F16.gguf", Type.F16)
    assert GgufFile(first).tensors[TABLE].path == twin
    twin.unlink()
    found = GgufFile(first)
    assert (found.tensors[TABLE].path, found.files[-1]) == (small, small)
    assert found.config[MULTIPLIERS] == KEYS[MULTIPLIERS]


@pytest.mark.parametrize("changes", [{"general.name": "B"}, {MULTIPLIERS: [(1 << 45) - 3, 3, 5]}])
def test_the_table_of_another_model_is_not_taken(tmp_path: Path, changes) -> None:
    first = model(tmp_path / "A-no-ple.gguf")
    with pytest.raises(BadModelFile, match=r"without its n-gram table.*NAME-ple\.gguf\.$"):
        GgufFile(first)
    other = table(tmp_path / "A-ple.gguf", changes=changes)
    with pytest.raises(BadModelFile, match=r"Not of this model: A-ple\.gguf"):
        GgufFile(first)
    with pytest.raises(BadModelFile, match="only an n-gram table"):
        GgufFile(other)


@pytest.mark.parametrize(
    "files",
    [
        ["no-ple-A-Q8_0.gguf", "ple-A-Q8_0.gguf"],
        ["Q8_0/A-no-ple-Q8_0.gguf", "Q8_0/A-ple-Q8_0.gguf"],
        ["Example-Q8_0.gguf", "tables/ple-Q8_0.gguf"],
    ],
)
def test_a_table_on_the_hub_is_not_taken_for_the_model(files: list[str]) -> None:
    assert select_gguf(parse_reference("hf:org/A-GGUF:Q8_0"), files) == files[:1]
