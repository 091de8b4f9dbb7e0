"""Makes the Q4_0 files that coeld and llama.cpp both run, and imports them."""

import subprocess
import tempfile
from pathlib import Path

from benchmarks.peer.client import command
from coeld.importing.formats.gguf import GgufFile
from coeld.store.store import Store
from lab.daemons.driver import ROOT
from lab.models import granite_files, random_gguf
from lab.models.repeated_layers import import_few

FOLDER = ROOT / ".demo" / "q4_0"
GRANITE, QWEN = MODELS = "granite", "qwen3-30b-shape"
QWEN_SHARE = 1 / 4
"""Of the layers and of the vocabulary. The host must hold a copy for each program."""


def install(model: str) -> tuple[Path, Store]:
    """Return the file, and a store that has it under the same name."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    file, store = FOLDER / f"{model}.gguf", Store(FOLDER / model)
    if not file.exists():
        with tempfile.TemporaryDirectory(dir=FOLDER) as folder:
            write = _write_granite if model == GRANITE else _write_qwen
            write(unfinished := Path(folder, file.name))
            unfinished.rename(file)
    if model not in store.names():
        import_few(store, GgufFile(file), model, 1 if model == GRANITE else QWEN_SHARE)
    return file, store


def _write_granite(file: Path) -> None:
    source = granite_files.original(file.parent, granite_files.Cut())
    subprocess.run(command("quantize", source=source, target=file), check=True)


def _write_qwen(file: Path) -> None:
    layers, vocab = (int(QWEN_SHARE * size) for size in (random_gguf.LAYERS, random_gguf.VOCAB))
    random_gguf.write(file, layers, vocab)
