"""Sockets that belong to another account, for tests that run as root."""

import os
import pwd
import socket

import pytest

OTHER = pwd.getpwnam("daemon")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another account")


def socket_of(uid: int, host: str = "127.0.0.1") -> socket.socket:
    """Return a new socket, which the kernel treats as if that user had made it."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    os.fchown(sock.fileno(), uid, -1)
    sock.settimeout(60)
    return sock


def connection_of(uid: int, host: str, port: int) -> socket.socket:
    sock = socket_of(uid, host)
    sock.connect((host, port))
    return sock


def listener_of(uid: int, host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    sock = socket_of(uid, host)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((host, port))
    sock.listen()
    return sock


def first_bytes(listener: socket.socket) -> bytes:
    """Return the first bytes of the next caller, or none if it leaves without sending."""
    with listener.accept()[0] as caller:
        caller.settimeout(60)
        return caller.recv(100)
