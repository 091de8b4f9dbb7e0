"""Defines the requests to the GPU's worker (coeld.engine.model.worker_messages).

Arrays lie in memory that both processes map. The result of each request is a `GpuReply`.
"""

import mmap
from math import prod
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ort.providers import Provider
from coeld.engine.model.worker_messages import WorkerMessage
from coeld.store.shape import Activation

SHARED_BYTES: Final = 1 << 30
"""This is address space; only the pages that are used take memory."""
EXPERTS_PER_RUN_MAX: Final = 32
POOLED_BYTES: Final = 4 << 20


class GpuSetup(WorkerMessage, frozen=True):
    provider: Provider
    memory_fd: int


class Array(WorkerMessage, frozen=True):
    """Locates an array in the shared memory."""

    offset: int
    dtype: str
    shape: tuple[int, ...]

    def view(self, memory: mmap.mmap) -> NDArray[Any]:
        return np.ndarray(self.shape, self.dtype, memory, self.offset)


class MatMul(WorkerMessage, frozen=True):
    """Describes a quantized matrix (n, k), as MatMulNBits reads it."""

    n: int
    k: int
    bits: int
    block: int
    biased: bool

    def tensors(self) -> list[tuple[str, tuple[int, ...]]]:
        """Return the data type and shape of the levels, the scales and the bias, if there is
        one."""
        blocks = self.k // self.block
        levels = "uint8", (self.n, blocks, self.block * self.bits // 8)
        scales = "float32", (self.n, blocks)
        bias = "float32", (self.n,)
        return [levels, scales, bias] if self.biased else [levels, scales]

    @property
    def bytes(self) -> int:
        return self.n * (self.k * self.bits // 8 + 4 * (self.k // self.block + self.biased))

    @property
    def allocated_bytes(self) -> int:
        """Return the size on the GPU, where WebGPU rounds small buffers up to a power of two."""
        sizes = (prod(shape) * np.dtype(dtype).itemsize for dtype, shape in self.tensors())
        return sum(size if size > POOLED_BYTES else 1 << (size - 1).bit_length() for size in sizes)


class Program(WorkerMessage, frozen=True):
    """Says what a graph computes: one matrix product, or `count` experts of two matrices each."""

    matrices: tuple[MatMul, ...]
    int8: bool
    """Activations are quantized, which is faster for many rows and costs a dispatch more."""
    count: int = 1
    activation: Activation | None = None


class Operand(WorkerMessage, frozen=True):
    """Identifies the weights of one expert or matrix."""

    id: int
    """The GPU keeps the weights under this id. With 0 they are uploaded for this run only."""
    arrays: tuple[Array, ...] = ()
    """These are empty if the GPU has the weights already."""


class Run(WorkerMessage, frozen=True):
    program: Program
    operands: tuple[Operand, ...]
    inputs: dict[str, Array]
    output: Array
    rows: tuple[int, ...] = ()
    """Says how many rows each expert gets."""


class Drop(WorkerMessage, frozen=True):
    ids: tuple[int, ...]


GpuRequest = Run | Drop


class GpuReply(WorkerMessage, frozen=True):
    operators: int = 0
    """Counts the operators that a run has executed on the GPU."""
