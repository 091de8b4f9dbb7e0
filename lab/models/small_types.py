"""Writes GGUF files in the types that the gguf package cannot: Q1_0, Q2_0, or any number."""

from pathlib import Path

import gguf
import numpy as np

from coeld.importing.formats.gguf import GgufFile
from lab.models.tiny_files import add_key

LAYOUTS = {"Q1_0": (41, 128, 1), "Q2_0": (42, 64, 2), "Q2_0_G128": (42, 128, 2)}
"""Gives each type's number, weights per block, and bits per weight."""


def random_blocks(rng, kind: str, shape: tuple[int, ...]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the bytes of a random tensor, and the values that they stand for."""
    _number, weights, bits = LAYOUTS[kind]
    codes = rng.integers(0, 1 << bits, (np.prod(shape) // weights, weights), np.uint8)
    scales = rng.uniform(0.02, 0.1, (len(codes), 1)).astype("<f2")
    stream = (codes[..., None] >> np.arange(bits, dtype=np.uint8) & 1).reshape(len(codes), -1)
    data = np.hstack([scales.view(np.uint8), np.packbits(stream, axis=1, bitorder="little")])
    levels = codes * np.float32(2 if bits == 1 else 1) - 1
    return data, (levels * scales).reshape(shape)


def retyped(source: Path, path: Path, kind: str, number: int = 0) -> dict[str, np.ndarray]:
    """Copies a file with random matrices of this type, under its own `number` or another. Returns
    the values of all tensors."""
    file, rng, values = GgufFile(source), np.random.default_rng(0), {}
    writer = gguf.GGUFWriter(path, file.config["general.architecture"])
    for key, value in file.config.items():
        if key != "general.architecture":
            add_key(writer, key, value)
    for name, tensor in file.tensors.items():
        if len(tensor.shape) == 1 or "_inp" in name:
            values[name] = file.read(name)
            writer.add_tensor(name, values[name])
        else:
            data, values[name] = random_blocks(rng, kind, tensor.shape)
            writer.add_tensor(name, data.view(np.int8), tensor.shape, number or LAYOUTS[kind][0])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return values
