"""Many connections at once, and clients that do nothing with theirs, lock nobody out."""

import contextlib
import json
import select
import socket
from typing import Any

import pytest

from coeld.agent.api.server.body_budget import FREE_BYTES
from coeld.agent.api.server.capacity import BODIES_BYTES_MAX, connections_max, requests_max
from coeld.ui.cli import main
from tests.fakes.agents import Device

pytestmark = pytest.mark.swarm
MODELS = b"GET /v1/models HTTP/1.1\r\nHost: x\r\n\r\n"


def connect(device: Device, until_closed: contextlib.ExitStack) -> socket.socket:
    sock = until_closed.enter_context(socket.socket(socket.AF_UNIX))
    sock.settimeout(60)
    sock.connect(str(device.socket))
    return sock


def test_idle_connections_give_way_when_there_are_too_many(device: Device) -> None:
    with contextlib.ExitStack() as until_closed:
        idle = select.poll()
        for _ in range(connections_max() + 100):
            idle.register(connect(device, until_closed), select.POLLIN)
        sock = connect(device, until_closed)
        sock.sendall(MODELS)
        assert sock.recv(999).startswith(b"HTTP/1.1 200")
        assert 100 < len(idle.poll(0)) < connections_max(), "it waited until all had timed out"


def post_head(path: str, size: int, more: str = "") -> bytes:
    return f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n{more}\r\n".encode()


@pytest.mark.parametrize("size", [30, FREE_BYTES])
def test_a_full_server_refuses_in_each_protocol_and_still_reports(device: Device, size) -> None:
    body, count = b'{"model": "tiny"}'.ljust(size), min(requests_max(), BODIES_BYTES_MAX // size)
    assert count >= (512 if size == FREE_BYTES else 1000)
    with contextlib.ExitStack() as until_closed:

        def refusal(path: str) -> Any:
            sock = connect(device, until_closed)
            sock.sendall(post_head(path, size) + body)
            head, _, error = b"".join(iter(lambda: sock.recv(9999), b"")).partition(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 503")
            assert b"retry-after" in head
            return json.loads(error)["error"]

        waiting = [connect(device, until_closed) for _ in range(count)]
        for sock in waiting:
            sock.sendall(post_head("/api/show", size, "Expect: 100-continue\r\n"))
        assert all(sock.recv(999).startswith(b"HTTP/1.1 100") for sock in waiting)
        assert refusal("/v1/completions")["code"] == "overloaded"
        assert refusal("/v1/v1/messages")["type"] == "overloaded_error"
        assert f"{count} open requests" in refusal("/api/embed")
        health = connect(device, until_closed)
        health.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        assert health.recv(999).startswith(b"HTTP/1.1 200")
        assert main(["status", "--socket", str(device.socket)]) == 0
        for sock in waiting:
            sock.sendall(body)
        assert {sock.recv(999)[:12] for sock in waiting} == {b"HTTP/1.1 200"}
