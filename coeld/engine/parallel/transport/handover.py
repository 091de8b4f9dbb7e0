"""Implements the engine's end of the socket over which its agent passes accepted connections.

An abstract unix socket has no file permissions, so any local process can write to it. The kernel
attaches the sender's pid to each datagram, and only this process and its parent are accepted.
"""

import os
import socket
import struct
from array import array
from typing import Final

UCRED: Final = struct.Struct("iII")
"""The fields are pid, uid and gid."""
ANCILLARY_BYTES: Final = socket.CMSG_SPACE(UCRED.size) + socket.CMSG_SPACE(array("i").itemsize)
"""This is room for the sender and a descriptor, each with its padding. A Python that was built for
an old glibc, such as conda-forge's, overlooks a last item whose padding is missing."""


def listen(name: str) -> socket.socket:
    """Raises OSError if the name is taken."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        listener.bind(f"\0{name}")
    except OSError:
        listener.close()
        raise
    return listener


def receive(listener: socket.socket) -> tuple[bytes, socket.socket | None]:
    """Return the next one-byte message and its socket, if it has one. A message from any other
    process is returned empty. Raises OSError, also for a descriptor that is not a socket."""
    what, ancillary, _, _ = listener.recvmsg(1, ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
    parts = {kind: data for _, kind, data in ancillary}
    descriptors = array("i", parts.get(socket.SCM_RIGHTS, b""))
    try:
        sender = parts.get(socket.SCM_CREDENTIALS)
        if not sender or UCRED.unpack(sender)[0] not in (os.getpid(), os.getppid()):
            return b"", None
        sock = socket.socket(fileno=descriptors[0]) if descriptors else None
        del descriptors[:1]
        return what, sock
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
