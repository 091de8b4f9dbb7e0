"""A daemon that stops under open requests reports no error of its own."""

import socket
from pathlib import Path

import pytest

from lab.waiting import WAIT_S
from tests.harness.fake_device import serving_device

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
HEAD = b"POST /markdown HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"


def test_an_open_request_ends_without_a_500_or_a_traceback(tmp_path: Path) -> None:
    """The request stays open because its body never comes."""
    with serving_device(tmp_path) as one, socket.socket(socket.AF_UNIX) as client:
        client.settimeout(WAIT_S)
        client.connect(str(one.socket))
        client.sendall(HEAD)
        assert client.recv(1000).startswith(b"HTTP/1.1 100")
        assert one.stop()[0] == 0
        assert client.recv(1000) == b""
    assert ("Traceback" in one.log, "ERROR" in one.log) == (False, False), one.log
