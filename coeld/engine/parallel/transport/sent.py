"""Counts the bytes that this engine sends to others, without the headers of TLS and TCP."""

import threading
from typing import Final, Literal

from coeld.engine.parallel.transport import frames
from coeld.wire.ipc.stats import SentBytes

Cargo = Literal["activations", "kv_copies", "relayed"]
"""Names a field of `SentBytes`."""


class SentCounter:
    """It is thread-safe."""

    def __init__(self) -> None:
        self._bytes: dict[str, int] = dict.fromkeys(SentBytes.__struct_fields__, 0)
        self._lock = threading.Lock()

    def add(self, cargo: Cargo, size_bytes: int) -> None:
        with self._lock:
            self._bytes[cargo] += size_bytes

    def totals(self) -> SentBytes:
        return SentBytes(**self._bytes)


def cargo_of(request: frames.Request) -> Cargo:
    """Return what a request and its reply count as."""
    return "kv_copies" if isinstance(request, frames.CopyRequest) else "activations"


SENT: Final = SentCounter()
"""It belongs to the process, so that its totals outlast the open models."""
