"""Writes a checkpoint that is in memory as a GGUF file, in one part or several, or any type."""

from pathlib import Path
from typing import Any

import gguf
import numpy as np

from lab.models.memory_checkpoint import MemoryCheckpoint

Type = gguf.GGMLQuantizationType
HASH_CONSTANTS = ".ple.layer_multipliers", ".ple.head_offsets", ".ple.head_vocab_sizes"


def add_key(writer: gguf.GGUFWriter, key: str, value: Any) -> None:
    """Writes a value in the type on which llama.cpp insists."""
    own = gguf.GGUFValueType.get_type(value)
    if key.endswith(HASH_CONSTANTS):
        writer.add_key_value(key, value, own, own.UINT64)
    else:
        writer.add_key_value(key, value, own.UINT32 if own is own.INT32 and value >= 0 else own)


def write_gguf(
    path: Path, checkpoint: MemoryCheckpoint, kind: Type = Type.F32, split_tensors: int = 0
) -> Path:
    """`kind`: of the matrices; `split_tensors`: at most so many a part. Returns the first file."""
    architecture = checkpoint.config["general.architecture"]
    writer = gguf.GGUFWriter(path, architecture, split_max_tensors=split_tensors)
    for key, value in checkpoint.config.items():
        if key != "general.architecture":
            add_key(writer, key, value)
    for name, tensor in checkpoint.tensors.items():
        value = np.ascontiguousarray(tensor, np.float32)
        if value.ndim > 1 and value.shape[-1] >= 32 and "_inp" not in name and kind is not Type.F32:
            writer.add_tensor(name, gguf.quants.quantize(value, kind), raw_dtype=kind)
        else:
            writer.add_tensor(name, value)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return min(path.parent.glob(f"{path.stem}-00001-of-*")) if split_tensors else path
