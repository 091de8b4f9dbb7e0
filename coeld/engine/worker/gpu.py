"""Runs graphs on a GPU, for coeld.engine.model.ort. No other process loads a GPU driver.

A driver may crash, hang or keep memory; none of that reaches the engine.
"""

import mmap
import os
from functools import lru_cache
from typing import Any, Final

import numpy as np
import onnxruntime as ort
from numpy.typing import NDArray

from coeld.engine.model.ort.graphs import GpuGraph, build, split_sizes
from coeld.engine.model.ort.messages import (
    SHARED_BYTES,
    Drop,
    GpuReply,
    GpuRequest,
    GpuSetup,
    MatMul,
    Operand,
    Program,
)
from coeld.engine.model.ort.providers import CPU
from coeld.engine.worker.providers import ADVICE, load, open_session
from coeld.errors import GpuError

SESSIONS_MAX: Final = 128
CAUSE_CHARS_MAX: Final = 133
SMALLEST: Final = Program((MatMul(32, 32, 8, 32, False),), False)


class GpuWorker:
    """Holds the sessions, and the weights that the GPU keeps."""

    def __init__(self, setup: GpuSetup) -> None:
        """Raises GpuError."""
        ort.set_default_logger_severity(int(os.environ.get("COELD_GPU_LOG_LEVEL", "3")))
        self._memory, provider = mmap.mmap(setup.memory_fd, SHARED_BYTES), setup.provider
        self._provider, self._configure = provider, load(provider)
        try:
            self._first_session = self._compile(SMALLEST)  # keeps the device open
        except Exception as exc:  # its libraries or its GPU may be missing
            cause = str(exc)[-CAUSE_CHARS_MAX:].strip()
            raise GpuError(f"it finds no GPU ({cause}): {ADVICE.get(provider.name)}") from exc
        self._session = lru_cache(SESSIONS_MAX)(self._compile)
        self._kept: dict[int, list[ort.OrtValue]] = {}

    def handle(self, request: GpuRequest) -> GpuReply:
        if isinstance(request, Drop):
            for ident in request.ids:
                del self._kept[ident]
            return GpuReply()
        model, session = self._session(request.program)
        weights = [array for operand in request.operands for array in self._weights(operand)]
        feeds = dict(zip(model.weights, weights, strict=True)) | split_sizes(request.rows)
        feeds |= {name: array.view(self._memory) for name, array in request.inputs.items()}
        request.output.view(self._memory)[...] = session.run(None, feeds)[0]
        return GpuReply(operators=model.operators)

    def _compile(self, program: Program) -> tuple[GpuGraph, ort.InferenceSession]:
        model = build(program, self._provider.half)
        return model, open_session(self._provider, self._configure, model.data)

    def _weights(self, operand: Operand) -> list[Any]:
        arrays = [array.view(self._memory) for array in operand.arrays]
        if self._provider.half:
            arrays = [a.astype(np.float16) if a.dtype == np.float32 else a for a in arrays]
        if operand.id and arrays:
            self._kept[operand.id] = [*map(self._upload, arrays)]
        return self._kept[operand.id] if operand.id else arrays

    def _upload(self, array: NDArray[Any]) -> ort.OrtValue:
        name = self._provider.name
        own = array.copy() if name == CPU.name else array  # a value on the CPU is only a view
        return ort.OrtValue.ortvalue_from_numpy(own, name.lower())
