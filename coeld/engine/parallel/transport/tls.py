"""Encrypts the sockets between engines, by wrapping `native/allreduce/wire.c` for Python.

The kernels read and write connections by themselves, so their encryption is in C as well, by
OpenSSL's libssl, which nearly every Linux has. A connection begins with one byte for the other
device's agent, which hands it to its engine (coeld.trust.listener); then comes TLS 1.3, in which
both ends show a certificate of the swarm (coeld.trust.credentials).
"""

import ctypes
import socket
import threading
from collections.abc import Iterable
from functools import cache
from types import SimpleNamespace
from typing import Any, Final

from coeld.engine.model.native import library
from coeld.errors import StartError
from coeld.ids import NodeId
from coeld.trust import DATA
from coeld.trust.ciphers import has_aes

NODE_BYTES: Final = 17
"""This equals WIRE_NODE_BYTES in wire.h."""

_INT64, _SIZE, _TEXT, _POINTER = (
    ctypes.c_int64,
    ctypes.c_size_t,
    ctypes.c_char_p,
    ctypes.c_void_p,
)


FUNCTIONS: Final[dict[str, tuple[Any, ...]]] = {
    "trust": (_POINTER, _TEXT, ctypes.c_int, ctypes.POINTER(_TEXT)),
    "free_trust": (None, _POINTER),
    "secure": (_INT64, _POINTER, ctypes.c_int, ctypes.c_int),
    "free": (None, _INT64),
    "send": (_INT64, _INT64, _TEXT, _SIZE),
    "receive": (_INT64, _INT64, _POINTER, _SIZE),
    "wait": (_INT64, _INT64, _POINTER, _SIZE),
    "peer": (ctypes.c_int, _INT64, _TEXT),
    "why": (_TEXT, _INT64),
}
"""Lists the result and argument types of the functions in wire.h."""


@cache
def _wire() -> Any:
    """Load these functions, by name."""
    kernels, found = ctypes.CDLL(library()), SimpleNamespace()
    for name, (result, *arguments) in FUNCTIONS.items():
        function = kernels[f"wire_{name}"]
        function.restype, function.argtypes = result, arguments
        setattr(found, name, function)
    return found


class TlsTrust:
    """Holds the credentials that the agent has issued. It is thread-safe."""

    def __init__(self, path: str) -> None:
        """Raises StartError."""
        self._path, self._lock = path, threading.Lock()
        self._context = self._read()

    def _read(self) -> int:
        why = ctypes.c_char_p()
        context = _wire().trust(self._path.encode(), not has_aes(), ctypes.byref(why))
        if not context:
            raise StartError(
                f"connections cannot be encrypted: {(why.value or b'').decode()} ({self._path}). "
                "Install OpenSSL 3 with `apt install libssl3`, or run `coeld leave`."
            )
        return int(context)

    def renew(self) -> None:
        """Read the file again, for the next connections. Raises StartError."""
        context = self._read()
        with self._lock:
            _wire().free_trust(self._context)
            self._context = context

    def secure(self, sock: socket.socket, server: bool) -> "Secure":
        """Wrap a connection in TLS. `sock` cannot be used afterwards."""
        with self._lock:
            return Secure(self._context, sock, server)


class Secure(socket.socket):
    """Encrypts in `sendmsg` and `recv_into`. What is left over after a `recv_into` that filled its
    buffer has to be read before poll is of use."""

    def __init__(self, context: int, sock: socket.socket, server: bool) -> None:
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self.wire: int = _wire().secure(context, self.fileno(), server)
        """This is the handle of native/allreduce/wire.h, and 0 once the socket is closed."""
        self._first = b"" if server else DATA
        self._node: NodeId | None = None
        if not self.wire:
            super().close()
            raise MemoryError

    @property
    def node(self) -> NodeId | None:
        """Return the device at the other end, as its certificate proves, or None before the
        handshake."""
        if self._node is None:
            text = ctypes.create_string_buffer(NODE_BYTES)
            if _wire().peer(self.wire, text):
                self._node = NodeId(text.value.decode())
        return self._node

    def sendmsg(self, buffers: Iterable[Any], *_: Any) -> int:
        """Return how many bytes were taken. Raises BlockingIOError, ConnectionError."""
        if self._first:
            self.send(self._first)
            self._first = b""
        data = b"".join(buffers)
        return self._moved(_wire().send(self.wire, data, len(data)))

    def recv_into(self, buffer: Any, _size: int = 0, flags: int = 0) -> int:
        """Wait, unless `flags` is MSG_DONTWAIT. Raises BlockingIOError, and ConnectionError also at
        the end."""
        if self._first:
            raise BlockingIOError
        room = ctypes.byref(ctypes.c_char.from_buffer(buffer))
        receive = _wire().receive if flags else _wire().wait
        return self._moved(receive(self.wire, room, len(buffer)))

    def _moved(self, count: int) -> int:
        if count > 0:
            return count
        if count == 0:
            raise BlockingIOError
        raise ConnectionError((_wire().why(self.wire) or b"").decode())

    def close(self) -> None:
        wire, self.wire = self.wire, 0
        if wire:
            _wire().free(wire)
        super().close()
