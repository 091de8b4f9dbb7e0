"""Finds the vision encoder that belongs to a language model, and writes it to the store."""

import os
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path
from typing import Final

from coeld.errors import UnsupportedModel
from coeld.importing.encoders.vision_config import encoder_name, family_of, read_vision_config
from coeld.importing.encoders.vision_graph import VisionGraph
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.progress import Progress
from coeld.importing.quantize.losses import Loss
from coeld.store.shape import Shape
from coeld.store.store import Store
from coeld.store.vision import IMAGE_TOKEN, Vision

PRECISIONS: Final = ("f16", "q8_0", "f32")
"""Orders the precisions of mmproj files, best first. All become int8. "f16" also matches bf16."""


def choose_projector(model: str, files: Iterable[str]) -> str | None:
    """Returns the mmproj file among `files` whose name is most like that of the GGUF file
    `model`."""

    def rank(file: str) -> tuple[int, int, str]:
        name = Path(file).name.lower()
        words = name.replace("mmproj", "").lstrip("-_.").split("-")
        precision = next((at for at, tag in enumerate(PRECISIONS) if tag in name), len(PRECISIONS))
        pairs = zip(words, Path(model).name.lower().split("-")[:-1], strict=False)
        common_words = len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))
        return -common_words, precision, file

    named = (file for file in files if "mmproj" in file.lower() and file.lower().endswith(".gguf"))
    return min(named, key=rank, default=None)


def local_projector(path: Path) -> Checkpoint | None:
    """Raises BadModelFile, UnsupportedModel, OSError."""
    if not path.is_file() or not os.access(path.parent, os.R_OK):
        return None
    name = choose_projector(path.name, (each.name for each in path.parent.iterdir()))
    return GgufFile(path.with_name(name)) if name else None


class VisionImport:
    """Imports a vision encoder, reading no weights until `run`. Raises BadModelFile,
    UnsupportedModel."""

    def __init__(self, source: Checkpoint, shape: Shape, tokenizer: bytes, quantized: bool) -> None:
        """`source` is a folder or an mmproj file. `shape` and `tokenizer` are the language
        model's."""
        if (family := family_of(source)) is None:
            name = encoder_name(source)[:80]
            found = f"a vision encoder of the type {name!r}" if name else "no vision encoder"
            raise UnsupportedModel(
                f"{source.source} has {found}. coeld runs those of SmolVLM, Qwen3.5, 3.6 and 4, "
                "and Gemma 4 except the 12B, from safetensors or an mmproj file."
            )
        if f'"{IMAGE_TOKEN[family]}"'.encode() not in tokenizer:
            raise UnsupportedModel(f"{source.source} is the vision encoder of another model.")
        self.config = read_vision_config(source, family, shape)
        self._graph, self._quantized = VisionGraph(self.config, quantized), quantized
        self.installed_bytes = self._graph.weights_bytes
        self.used = set(self.config.names.values())
        self.unused = source.tensors.keys() - self.used if source.kind == "gguf" else set()
        """An mmproj file may also hold an audio encoder."""

    @property
    def paths(self) -> set[Path]:
        """Returns the files that the import reads."""
        return {self.config.checkpoint.tensors[name].path for name in self.config.names.values()}

    def losses(self) -> list[Loss]:
        return [Loss(8, "the vision encoder")] if self._quantized else []

    def run(self, store: Store, progress: Progress) -> Vision:
        """The caller holds the store's lock. Raises ModelError."""
        weights, done = [], 0
        for file in range(len(self._graph.files)):
            progress(done, self.installed_bytes, "vision encoder")
            weights.append(store.put(*self._graph.weight_pieces(file)))
            done += weights[-1].bytes
        graph = store.put(self._graph.serialized([ref.sha256 for ref in weights]))
        return Vision(self.config.tower, graph, tuple(weights))
