"""Defines the protocol between an engine and a worker process (coeld.engine.worker).

The first message is a setup, which selects the worker's job. The worker answers every message, in
order, with a result or a `Failure`. A message is MessagePack, preceded by its length. The GPU's
requests are in coeld.engine.model.ort.messages.
"""

import struct
from collections.abc import Callable
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from coeld.settings.engine import Backend
from coeld.store.encoders import EncoderManifest
from coeld.store.vision import Tower, Vision

Size = tuple[int, int]
"""The width and height of an image, in pixels."""
LENGTH: Final = struct.Struct("<Q")


def framed(message: object) -> bytearray:
    data = bytearray(LENGTH.size)
    msgspec.msgpack.Encoder().encode_into(message, data, LENGTH.size)
    LENGTH.pack_into(data, 0, len(data) - LENGTH.size)
    return data


def read_frame(read: Callable[[int], bytes]) -> bytes:
    """Raises EOFError if the other end has closed the socket."""

    def exactly(size: int) -> bytes:
        if len(data := read(size)) < size:
            raise EOFError
        return data

    return exactly(*LENGTH.unpack(exactly(LENGTH.size)))


class WorkerMessage(Struct, frozen=True, array_like=True, tag=True):
    """Sets the encoding for all messages and their parts."""


class PackedArray(WorkerMessage, frozen=True):
    dtype: str
    shape: tuple[int, ...]
    data: bytes

    @classmethod
    def of(cls, values: NDArray[Any]) -> "PackedArray":
        return cls(values.dtype.name, values.shape, values.tobytes())

    @property
    def values(self) -> NDArray[Any]:
        return np.frombuffer(self.data, self.dtype).reshape(self.shape)


# Embedding models and rerankers


class TextSetup(WorkerMessage, frozen=True):
    store_dir: bytes
    threads: int


class UseEncoders(WorkerMessage, frozen=True):
    """Opens these models, and closes all others."""

    manifests: list[EncoderManifest]


class EncodeText(WorkerMessage, frozen=True):
    """Has the fields of a RunEncoder command, for its text with this index."""

    model_hash: str
    index: int
    text: str
    truncate: bool
    query: str
    tokens_max: int


class EncodedText(WorkerMessage, frozen=True):
    vector: list[float]
    tokens: int
    is_truncated: bool


TextRequest = UseEncoders | EncodeText


# Images


class ImageSetup(WorkerMessage, frozen=True):
    store_dir: bytes
    threads: int


class MeasureImage(WorkerMessage, frozen=True):
    """The result is the upright `Size`."""

    data: bytes


class DecodeImage(WorkerMessage, frozen=True):
    """The result has a `PackedArray` for each tile. ImageTiling explains the sizes."""

    data: bytes
    tower: Tower
    sizes: tuple[Size, ...]
    tile: Size


class EncodeClip(WorkerMessage, frozen=True):
    """The result is a `PackedArray` with the embedding of each block."""

    vision: Vision
    inputs: dict[str, PackedArray]


ImageRequest = MeasureImage | DecodeImage | EncodeClip


# Checks of finished values against their JSON schemas


class SchemaSetup(WorkerMessage, frozen=True):
    cpu_s_max: float


class CheckValue(WorkerMessage, frozen=True):
    """Both are JSON texts. The result says what is wrong with the value, and is empty if nothing
    is."""

    schema: str
    value: str


# Checks and measurements of the kernels


class KernelSetup(WorkerMessage, frozen=True):
    threads: int = 1
    kernels: str | None = None
    """The default is the best kernels for this processor."""
    cpus: frozenset[int] = frozenset()
    """The default is the engine's CPUs."""


class RunReference(WorkerMessage, frozen=True):
    """Runs a CpuSession with these arguments. The result is a `PackedArray`."""

    model: bytes
    x: PackedArray
    columns: int
    names: tuple[str, str] = ("x", "y")
    gated: bool = False


class TimeKernels(WorkerMessage, frozen=True):
    """The result is `Kernels`, and the share of its time in which the worker had its CPUs."""

    clock_mhz: int
    backend: Backend


class TimeThreads(WorkerMessage, frozen=True):
    """The result is the geometric mean of decode and prefill times, in microseconds."""


KernelRequest = RunReference | TimeKernels | TimeThreads
