"""Starts the one thread pool that all of ONNX Runtime's sessions in this process share."""

import onnxruntime as ort


def start_pool(threads: int) -> None:
    """Call it once, before the first session."""
    ort.set_default_logger_severity(3)
    ort.set_global_thread_pool_sizes(threads, 1)


def pooled_options() -> ort.SessionOptions:
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    return options
