"""Real GGUF files of every family, imported like the same checkpoint in memory."""

from pathlib import Path

import pytest

from coeld.importing.formats.gguf import GgufFile
from coeld.importing.importer import Precision, import_checkpoint
from coeld.store.store import Store
from lab.models.importing import import_file, quiet
from lab.models.memory_checkpoint import ARCHITECTURES, gguf_spelling
from lab.models.tiny_files import write_gguf

NAMES = sorted(ARCHITECTURES)


@pytest.mark.parametrize("name", NAMES)
def test_a_file_gives_the_model_that_memory_gives(name: str, tmp_path: Path) -> None:
    checkpoint = gguf_spelling(name)
    path = write_gguf(tmp_path / "m.gguf", checkpoint)
    file = GgufFile(path)
    checkpoint.config = dict(file.config)  # its numbers are float32
    from_file = import_file(Store(tmp_path / "a"), path, "m")
    store, precision = Store(tmp_path / "b"), Precision(8)
    assert (
        from_file.hash == import_checkpoint(store, checkpoint, "m", quiet, precision=precision).hash
    )
    assert from_file.tokenizer is None
