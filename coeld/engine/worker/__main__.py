"""The engine starts this as `python -m coeld.engine.worker SOCKET`; it is never run by hand.

It ends after an unexpected error, and is killed when the engine ends.
"""

import contextlib
import os
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, assert_never

from msgspec.msgpack import Decoder

from coeld.engine.model.ort.messages import GpuRequest, GpuSetup
from coeld.engine.model.worker_messages import (
    CheckValue,
    ImageRequest,
    ImageSetup,
    KernelRequest,
    KernelSetup,
    SchemaSetup,
    TextRequest,
    TextSetup,
    framed,
    read_frame,
)
from coeld.errors import CoeldError, WorkerError
from coeld.host.heap import keep_freed_buffers, use_one_heap
from coeld.wire.ipc.failure import Failure

ERROR_CHARS_MAX: Final = 400
Setup = GpuSetup | ImageSetup | KernelSetup | SchemaSetup | TextSetup


def _job(setup: Setup) -> tuple[Callable[[Any], object], Decoder[Any]]:
    """Return the handler and decoder of a job's requests. A job imports only its own libraries."""
    match setup:
        case GpuSetup():
            from coeld.engine.worker.gpu import GpuWorker

            return GpuWorker(setup).handle, Decoder(GpuRequest)
        case ImageSetup():
            from coeld.engine.worker.images import ImageWorker

            return ImageWorker(setup).handle, Decoder(ImageRequest)
        case KernelSetup():
            from coeld.engine.worker.kernels import KernelWorker

            return KernelWorker(setup).handle, Decoder(KernelRequest)
        case SchemaSetup():
            from coeld.engine.worker.schema_check import SchemaWorker

            return SchemaWorker(setup).handle, Decoder(CheckValue)
        case TextSetup():
            from coeld.engine.worker.texts import TextWorker

            return TextWorker(setup).handle, Decoder(TextRequest)
        case _:
            assert_never(setup)


def _serve(engine: socket.socket) -> None:
    read = engine.makefile("rb").read
    handle, decoder = _job(Decoder(Setup).decode(read_frame(read)))
    engine.sendall(framed((None, None)))
    while True:
        engine.sendall(_reply(handle, decoder.decode(read_frame(read))))


def _reply(handle: Callable[[Any], object], request: object) -> bytearray:
    try:
        return framed((None, handle(request)))
    except (CoeldError, MemoryError) as exc:
        return framed((Failure.of(exc), None))


def main(socket_fd: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with contextlib.suppress(OSError):  # when memory runs out, this process is missed least
        Path("/proc/self/oom_score_adj").write_text("1000")
    use_one_heap()
    keep_freed_buffers()
    engine = socket.socket(fileno=socket_fd)
    try:
        _serve(engine)
    except EOFError:
        os._exit(0)  # a driver may hang in its destructors
    except Exception as exc:
        error = " ".join(str(exc).split())[-ERROR_CHARS_MAX:] or type(exc).__name__
        with contextlib.suppress(OSError):
            engine.sendall(framed((Failure.of(WorkerError(error)), None)))
        os._exit(1)


if __name__ == "__main__":
    main(int(sys.argv[1]))
