"""Skips the tests of mDNS where the loopback interface has no multicast."""

import socket
import struct

import pytest


def loopback_multicast() -> bool:
    group, loopback = socket.inet_aton("224.0.0.251"), socket.inet_aton("127.0.0.1")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.setsockopt(
                socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, struct.pack("4s4s", group, loopback)
            )
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, loopback)
            sock.bind(("", 0))
            sock.settimeout(1)
            sock.sendto(b"hello", ("224.0.0.251", sock.getsockname()[1]))
            return sock.recv(10) == b"hello"
        except OSError:
            return False


MULTICAST = pytest.mark.skipif(not loopback_multicast(), reason="no multicast on loopback")
