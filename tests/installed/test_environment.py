"""A service from a user's own virtual environment outlives changes to that environment.

The tests follow each other. Python is reached through two links in the user's home, as with uv.
"""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.installing.lan import SETTLE_S, Computer
from lab.installing.machine import debian, download_wheels, impossible, next_wheel, wheel
from lab.waiting import until
from tests.harness.service import ask, shown

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(impossible()), reason=impossible())]
INSTALL = """
mkdir -p .local/bin uv/cpython-3.11.2/bin && chmod 700 ~
ln -s /usr/bin/python3 uv/cpython-3.11.2/bin/python3
ln -s ~/uv/cpython-3.11.2 uv/cpython-3.11
ln -s ~/uv/cpython-3.11/bin/python3 .local/bin/python3
~/.local/bin/python3 -m venv ~/.coeld && ~/.coeld/bin/pip install /wheels/coeld-*
readlink ~/.coeld/bin/python3 | grep .local/bin
sudo ~/.coeld/bin/coeld service install && sudo coeld model add /tiny.gguf
"""
APT = "sudo DEBIAN_FRONTEND=noninteractive apt-get -y --no-install-recommends"
LATEST_PYTHON = f"{APT} update && {APT} install python3 python3-venv python3-pip-whl"


@pytest.fixture(scope="module")
def board(tmp_path_factory: pytest.TempPathFactory, tiny_gguf: Path) -> Iterator[Computer]:
    board = Computer(debian("bookworm", tmp_path_factory.mktemp("board"), "sshd"), "pi", 1)
    download_wheels(board.root / "wheels")
    shutil.copy(tiny_gguf, board.root)
    board.boot()
    yield board
    board.stop()
    shutil.rmtree(board.root)


@pytest.fixture(scope="module")
def answer(board: Computer) -> str:
    board.run("useradd", "--create-home", "anna")
    board.type(LATEST_PYTHON, online=True)
    board.type(INSTALL)
    return ask(board)


def test_the_daemon_restarts_itself_when_pip_has_upgraded_it(board: Computer, answer: str) -> None:
    process = shown(board, "MainPID")
    board.type(f".coeld/bin/pip install -U /{next_wheel(wheel(), board.root, '2', {}).name}")
    until(
        lambda: '"coeld": "2"' in board.run("coeld", "status", "--json"),
        within_s=SETTLE_S,
        poll_s=1,
    )
    assert ask(board) == answer
    assert shown(board, "MainPID") == process


def test_one_command_turns_the_gpu_on_even_without_pip(board: Computer, answer: str) -> None:
    board.type(".coeld/bin/pip uninstall -y pip && sudo coeld service install --gpu auto")
    assert board.type("stat -c %U .coeld/lib/*/*/onnxruntime_ep_webgpu") == "anna"
    assert shown(board, "PrivateDevices") == "no"
    assert ask(board) == answer
    assert board.status()["engine"]["gpu"]["state"] != "off"


def test_after_a_new_python_one_line_names_the_repair(board: Computer, answer: str) -> None:
    device = board.status()["node"]["me"]
    download_wheels(board.root / "wheels", python="3.13")
    board.run("sed", "-i", "s/bookworm/trixie/", "/etc/apt/sources.list")
    board.type(LATEST_PYTHON, online=True)
    board.stop()
    board.boot()
    (line,) = board.run("coeld", "doctor", user="anna").splitlines()
    assert line in board.run("journalctl", "-b", "-u", "coeld")
    board.type(line.partition("Run: ")[2])
    assert ask(board) == answer
    status = json.loads(board.type("coeld status --json"))
    assert (status["node"]["me"], status["versions"]["python"][:4]) == (device, "3.13")
    board.type("ls /usr/local/lib/coeld/releases/*/lib/*/*/onnxruntime_ep_webgpu")
