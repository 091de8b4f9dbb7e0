"""Sets the number of threads that compute in this process."""

import onnxruntime as ort

from coeld.engine.native import set_threads


def use_threads(count: int) -> None:
    """Give the kernels `count` threads, and as many to ONNX Runtime, whose sessions share them.
    Call it once, before the first session."""
    ort.set_default_logger_severity(3)
    ort.set_global_thread_pool_sizes(count, 1)
    set_threads(count)
