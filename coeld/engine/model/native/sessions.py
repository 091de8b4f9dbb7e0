"""Opens ONNX models on ONNX Runtime's CPU provider, through its C API (support/onnxruntime.c).

These sessions start no threads, and the operators can run them without Python's lock.
"""

import ctypes
import threading
import weakref
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model.native import function
from coeld.errors import OnnxRuntimeError
from coeld.store.onnx_messages import DTYPES

_starting: Final = threading.Lock()


class _Session(ctypes.Structure):
    _fields_ = (
        ("handle", ctypes.c_void_p),
        ("input", ctypes.c_char_p),
        ("output", ctypes.c_char_p),
        ("gated", ctypes.c_int64),
        ("matrices", ctypes.c_void_p),
    )


class _Initializer(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_char_p),
        ("data", ctypes.c_void_p),
        ("type", ctypes.c_int64),
        ("rows", ctypes.c_int64),
        ("columns", ctypes.c_int64),
    )


class _IntegerMatrix(ctypes.Structure):
    _fields_ = (
        ("session", ctypes.c_void_p),
        ("n", ctypes.c_int64),
        ("k", ctypes.c_int64),
        ("scales", ctypes.c_void_p),
        ("bias", ctypes.c_void_p),
    )


class CpuSession:
    """Holds an open model, with its own copy of the weights. It is thread-safe."""

    def __init__(
        self,
        model: bytes | memoryview,
        x: str = "x",
        y: str = "y",
        *,
        gated: bool = False,
        external: tuple[str, NDArray[Any]] | None = None,
    ) -> None:
        """`x` and `y` name the input and the output. A `gated` model, such as a stored expert, is
        run with gates of 1. `external` names an initializer with external data, and gives that as a
        contiguous matrix. Raises OnnxRuntimeError."""
        with _starting:
            _start()
        self._struct = _Session(None, x.encode(), y.encode(), gated)
        self.address = ctypes.addressof(self._struct)
        data, initializer = np.frombuffer(model, np.uint8).ctypes.data, None
        if external is not None:
            name, matrix = external
            fields = name.encode(), matrix.ctypes.data, DTYPES[matrix.dtype], *matrix.shape
            initializer = ctypes.byref(_Initializer(*fields))
        open_session = function("coeld_session_open", "i", "ppip")
        _check(open_session(self.address, data, len(model), initializer))
        close = function("coeld_session_close", "", "p")
        weakref.finalize(self, close, self._struct.handle).atexit = False

    def run(self, x: Rows, columns: int) -> Rows:
        """Return the output, which must have so many `columns`. Raises OnnxRuntimeError."""
        x = np.ascontiguousarray(x, np.float32)
        y = np.empty((len(x), columns), np.float32)
        run = function("coeld_session_run", "i", "ppiipi")
        _check(run(self.address, x.ctypes.data, *x.shape, y.ctypes.data, columns))
        return y


class IntegerProduct:
    """Holds a matrix whose levels are in a session (operators/integer_experts.h)."""

    def __init__(self, session: CpuSession, k: int, scales: Rows, bias: Rows | None = None) -> None:
        """The session multiplies rows of `k` bytes. Each output has a scale and perhaps a bias."""
        self._held = session, scales, bias
        addresses = (None if each is None else each.ctypes.data for each in (scales, bias))
        self.struct = _IntegerMatrix(session.address, len(scales), k, *addresses)

    def run(self, x: Rows) -> Rows:
        """Round the rows and multiply them. Raises OnnxRuntimeError."""
        x = np.ascontiguousarray(x, np.float32)
        assert x.shape[1] == self.struct.k
        y = np.empty((len(x), self.struct.n), np.float32)
        run = function("coeld_integer_product", "i", "ppip")
        _check(run(ctypes.addressof(self.struct), x.ctypes.data, len(x), y.ctypes.data))
        return y


class IntegerExpert:
    """Holds the two products of an expert. The operators take it in place of a session."""

    def __init__(self, first: IntegerProduct, last: IntegerProduct) -> None:
        self.products = first, last
        self._matrices = (_IntegerMatrix * 2)(first.struct, last.struct)
        self._struct = _Session(matrices=ctypes.addressof(self._matrices))
        self.address = ctypes.addressof(self._struct)


ExpertSession = CpuSession | IntegerExpert


def library_path() -> Path:
    """Return the C library in ONNX Runtime's package, whose name ends with its version."""
    spec = find_spec("onnxruntime")
    assert spec is not None
    folder = Path(spec.origin or "").with_name("capi")
    return max(folder.glob("libonnxruntime.so.*"), default=folder / "libonnxruntime.so")


@cache
def _start() -> None:
    try:
        get_api_base = ctypes.CDLL(str(library_path())).OrtGetApiBase
    except OSError as exc:
        raise OnnxRuntimeError(f"its C library cannot be loaded: {exc}") from exc
    get_api_base.restype = ctypes.c_void_p
    _check(function("coeld_sessions_start", "i", "p")(get_api_base()))


def _check(succeeded: int) -> None:
    if not succeeded:
        message = function("coeld_session_error", "s", "")().decode(errors="replace")
        raise OnnxRuntimeError(" ".join(message.split()))
