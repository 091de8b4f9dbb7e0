"""`python -m coeld.engine.worker.gpu SOCKET MEMORY PROVIDER` is the only process that loads a
GPU driver.

A driver may crash, hang or keep memory; none of that reaches the engine. The worker ends after its
first error, and when the engine closes the socket.
"""

import contextlib
import mmap
import os
import select
import signal
import socket
import sys
import threading
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import onnxruntime as ort
from numpy.typing import NDArray

from coeld.engine.model.ort.graphs import GpuGraph, build, split_sizes
from coeld.engine.model.ort.messages import (
    MESSAGE_BYTES_MAX,
    SHARED_BYTES,
    Drop,
    GpuReply,
    MatMul,
    Operand,
    Program,
    Run,
)
from coeld.engine.model.ort.providers import ADVICE, CPU, Provider, load, open_session
from coeld.errors import GpuError

SESSIONS_MAX: Final = 128
ERROR_CHARS_MAX: Final = 400
SMALLEST: Final = Program((MatMul(32, 32, 8, 32, False),), False)


class GpuWorker:
    """Holds the sessions, and the weights that the GPU keeps."""

    def __init__(self, memory: mmap.mmap, provider: Provider) -> None:
        """Raises GpuError."""
        self._memory, self._provider, self._configure = memory, provider, load(provider)
        try:
            self._first_session = self._compile(SMALLEST)  # keeps the device open
        except Exception as exc:  # its libraries or its GPU may be missing
            cause = str(exc)[-ERROR_CHARS_MAX // 3 :].strip()
            raise GpuError(f"it finds no GPU ({cause}): {ADVICE.get(provider.name)}") from exc
        self._session = lru_cache(SESSIONS_MAX)(self._compile)
        self._kept: dict[int, list[ort.OrtValue]] = {}

    def handle(self, request: Run | Drop) -> GpuReply:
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


def serve(engine: socket.socket, memory: mmap.mmap, provider: Provider) -> None:
    worker, decoder = GpuWorker(memory, provider), msgspec.msgpack.Decoder(Run | Drop)
    engine.send(msgspec.msgpack.encode(GpuReply()))
    while request := engine.recv(MESSAGE_BYTES_MAX):
        engine.send(msgspec.msgpack.encode(worker.handle(decoder.decode(request))))


def _exit_on_hangup(engine: socket.socket) -> None:
    """Exit when the engine closes the socket, also while the main thread is stuck in the driver."""
    poll = select.poll()
    poll.register(engine, select.POLLRDHUP)
    poll.poll()
    os._exit(0)


def main(socket_fd: int, memory_fd: int, provider: Provider) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with contextlib.suppress(OSError):  # when memory runs out, this process is missed least
        Path("/proc/self/oom_score_adj").write_text("1000")
    ort.set_default_logger_severity(int(os.environ.get("COELD_GPU_LOG_LEVEL", "3")))
    engine = socket.socket(fileno=socket_fd)
    threading.Thread(target=_exit_on_hangup, args=(engine,), name="hangup", daemon=True).start()
    try:
        serve(engine, mmap.mmap(memory_fd, SHARED_BYTES), provider)
    except Exception as exc:
        error = " ".join(str(exc).split())[-ERROR_CHARS_MAX:] or type(exc).__name__
        with contextlib.suppress(OSError):
            engine.send(msgspec.msgpack.encode(GpuReply(error)))
        os._exit(1)
    os._exit(0)  # a driver may hang in its destructors


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), msgspec.json.decode(sys.argv[3], type=Provider))
