"""The units, and the one datagram that systemd waits for."""

import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from coeld.host.notify import notify
from lab.waiting import WAIT_S

UNITS = Path(__file__).parents[3] / "systemd"


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is not installed")
def test_the_units_pass_systemd_analyze_verify() -> None:
    command = ["systemd-analyze", "verify", *map(str, sorted(UNITS.glob("coeld.s*")))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    warnings = done.stderr.splitlines()
    if int(subprocess.check_output(["systemd-analyze", "--version"]).split()[1]) < 254:
        backoff = "'RestartSteps'", "'RestartMaxDelaySec'"  # it ignores them, and retries evenly
        warnings = [line for line in warnings if not any(key in line for key in backoff)]
    assert (done.returncode, warnings) == (0, [])


def test_the_service_is_told_that_we_are_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        notify("READY=1")
        receiver.settimeout(WAIT_S)
        assert receiver.recv(100) == b"READY=1"


def test_outside_of_systemd_nothing_happens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    notify("READY=1")
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere/at/all")
    notify("READY=1")
