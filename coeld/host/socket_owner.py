"""Finds the user who owns the other end of a TCP connection within this network namespace.

TCP has no SO_PEERCRED, so the other socket is looked up by its addresses with netlink (sock_diag),
which needs no privileges. If that finds nothing, /proc/net is searched: some kernels and emulators
lack sock_diag, and it misses sockets that are bound to an adapter.

The kernel reports root as the owner of a socket that no process holds, because it is closed or not
accepted yet. Such a socket has no inode, and its owner is never believed.
"""

import contextlib
import functools
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from coeld.host import small_files
from coeld.host.tcp import SOCKET_ERRORS

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
ANY: Final = 0xFFFFFFFF
"""This stands for all states, and for any cookie."""
REQUEST: Final = struct.Struct("=IHH8x BB2xI 2s2s16s16sIII")
"""Packs Linux's struct nlmsghdr and struct inet_diag_req_v2."""
REPLY: Final = struct.Struct("=4xH10x xB62xII")
"""Unpacks the type of a netlink message, and state, uid and inode of its struct inet_diag_msg."""
TABLES: Final = Path("/proc/thread-self/net")
ESTABLISHED, SYN_SENT, SYN_RECV, LISTEN = 1, 2, 3, 10
MAPPED: Final = bytes(10) + b"\xff\xff"
"""An IPv6 socket writes this before an IPv4 address."""


class _End(NamedTuple):
    """Holds an address of 4 or 16 bytes, and a port."""

    ip: bytes
    port: int


class _Entry(NamedTuple):
    """Describes a socket in the kernel's table."""

    state: int
    uid: int
    inode: int


def caller_uid(sock: socket.socket) -> int | None:
    """Return the owner of the socket that has connected to `sock`. Return None if that socket is
    closed, on another machine or in another network namespace."""
    with contextlib.suppress(*SOCKET_ERRORS):
        caller = _find(_end(sock.getpeername()), _end(sock.getsockname()))
        sock.getpeername()  # this raises after a reset, when another socket may have the addresses
        if caller and caller.inode and caller.state != SYN_SENT:
            return _mapped(caller.uid)
    return None


def listener_uid(sock: socket.socket) -> int | None:
    """Return the owner of the listener to which `sock` has connected, even if it has not accepted
    yet. Return None if it is gone, on another machine or in another network namespace."""
    with contextlib.suppress(*SOCKET_ERRORS):
        theirs, ours = _end(sock.getpeername()), _end(sock.getsockname())
        listener = _find(theirs, _End(bytes(len(theirs.ip)), 0))
        served = _find(theirs, ours)  # the port may have passed to another listener meanwhile
        if listener and served:
            is_queued = not served.inode and served.state in (ESTABLISHED, SYN_RECV)
            # Older kernels can report an inode together with root in the moment of the accept.
            if is_queued or (served.inode and served.uid in (listener.uid, 0)):
                return _mapped(listener.uid)
    return None


def _end(address: Any) -> _End:
    host = address[0].partition("%")[0]
    ip = socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    return _End(ip.removeprefix(MAPPED), address[1])


def _find(local: _End, remote: _End) -> _Entry | None:
    """Return the socket that has these ends. The remote port of a listener is 0."""
    return _ask_netlink(local, remote) or next(_search_proc(local, remote), None)


def _ask_netlink(local: _End, remote: _End) -> _Entry | None:
    family = socket.AF_INET if len(local.ip) == 4 else socket.AF_INET6
    header = REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST
    ends = local.port.to_bytes(2), remote.port.to_bytes(2), local.ip, remote.ip
    request = REQUEST.pack(*header, family, socket.IPPROTO_TCP, ANY, *ends, 0, ANY, ANY)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as link:
            link.connect((0, 0))  # from now on, only the kernel can send to it
            link.send(request)  # the kernel has replied when this returns
            kind, *fields = REPLY.unpack(link.recv(REPLY.size, socket.MSG_DONTWAIT))
    except (OSError, struct.error):
        return None
    entry = _Entry(*fields)
    # In place of a connection that does not exist, the kernel returns a listener on its port.
    is_wanted = kind == SOCK_DIAG_BY_FAMILY and (entry.state == LISTEN) == (remote.port == 0)
    return entry if is_wanted else None


def _search_proc(local: _End, remote: _End) -> Iterator[_Entry]:
    tables = {"tcp": b"", "tcp6": MAPPED} if len(local.ip) == 4 else {"tcp6": b""}
    for table, prefix in tables.items():
        wanted = f" {_as_in_proc(prefix, local)} {_as_in_proc(prefix, remote)} ".encode()
        with contextlib.suppress(OSError), (TABLES / table).open("rb") as lines:
            for fields in (line.split() for line in lines if wanted in line):
                yield _Entry(int(fields[3], 16), int(fields[7]), int(fields[9]))


def _as_in_proc(prefix: bytes, end: _End) -> str:
    words = memoryview(prefix + end.ip).cast("I")
    return "".join(f"{word:08X}" for word in words) + f":{end.port:04X}"


def _mapped(uid: int) -> int | None:
    return None if uid == _overflow_uid() else uid


@functools.cache
def _overflow_uid() -> int | None:
    """Return the uid that stands for all users outside this process's user namespace, if it has
    one of its own."""
    if small_files.text("/proc/self/uid_map").split() in ([], ["0", "0", str(ANY)]):
        return None
    return small_files.number("/proc/sys/kernel/overflowuid", unknown=65534)
