"""Sets the number of threads that compute in this process."""

import threading
from functools import cache
from typing import Final

import onnxruntime as ort

from coeld.engine.model.native import set_threads

_count = 1
_starting: Final = threading.Lock()


def use_threads(count: int) -> None:
    """Give the kernels `count` threads, and as many to ONNX Runtime once an encoder needs them."""
    global _count
    _count = count
    set_threads(count)


def pooled_options() -> ort.SessionOptions:
    """Return options for a session on ONNX Runtime's thread pool, which the first call starts."""
    with _starting:
        _start_pool()
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    return options


@cache
def _start_pool() -> None:
    ort.set_default_logger_severity(3)
    ort.set_global_thread_pool_sizes(_count, 1)
