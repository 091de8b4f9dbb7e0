"""Reads and replaces the tensors of a small folder or GGUF file, as a fine-tune does."""

from pathlib import Path

import numpy as np

from coeld.importing.encoders.encoder_import import open_local
from lab.models import tiny_hybrids
from lab.models.memory_checkpoint import MemoryCheckpoint
from lab.models.tiny_checkpoints import write_shards
from lab.models.tiny_files import write_gguf


def tensors_in(path: Path) -> dict[str, np.ndarray]:
    source = open_local(path)
    return {
        name: source.read_bytes(name).view("<i8").reshape(tensor.shape)
        if tensor.bytes == 8 * np.prod(tensor.shape)
        else source.read(name)
        for name, tensor in source.tensors.items()
    }


def rewrite(path: Path, tensors: dict[str, np.ndarray]) -> None:
    if path.is_dir():
        for file in path.glob("*.safetensors*"):
            file.unlink()
        write_shards(path, tiny_hybrids.stored(tensors))
    else:
        write_gguf(path, MemoryCheckpoint("gguf", open_local(path).config, tensors))
