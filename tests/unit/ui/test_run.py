"""`coeld run` with real daemons, on free ports and without discovery."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from coeld.host.daemon_client import daemon_status
from coeld.host.state_dir import locked
from coeld.settings.config import load
from coeld.ui.temporary_daemon import temporary_daemon
from lab.daemons.hub_server import running_hub
from lab.models.tiny_checkpoints import write_folder
from lab.waiting import until
from tests.harness.terminal import Terminal

SHORT = ("--max-tokens", "4", "--seed", "0", "--stats")


@pytest.fixture(autouse=True)
def socket(tmp_path_factory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    home = tmp_path_factory.mktemp("run")
    monkeypatch.chdir(home)
    Path("agent.toml").write_text(
        f'[device]\nstate_dir = "state"\nstore_dir = "store"\n[api]\nsocket = "{home}/s"\n'
        '[engine]\nthreads = 1\n[network]\nmqtt_port = 0\n[swarm]\ndiscovery = "off"\n'
    )
    yield home / "s"
    assert not (home / "s").exists()


def coeld(*words: object, text: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "coeld", *map(str, words)]
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=180)


def test_one_command_downloads_installs_and_answers(tiny_gguf: Path, monkeypatch) -> None:
    with running_hub() as hub:
        hub.repositories["org/Tiny-GGUF"] = tiny_gguf.parent
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        done = coeld("run", "org/Tiny-GGUF", *SHORT, "Why?")
        other = coeld("run", "another/Tiny-GGUF", "Why?")
    assert (done.returncode, "4 tokens" in done.stderr) == (0, True), done.stderr
    assert (other.returncode, "another --name" in other.stderr) == (1, True), other.stderr


@pytest.mark.slow
def test_a_running_daemon_is_used_and_keeps_its_default(socket, tiny_gguf, tiny_next_gguf) -> None:
    with temporary_daemon(load(None), private=False) as (_, check_alive):
        while not daemon_status(socket):
            check_alive()
        first = coeld("run", tiny_gguf, *SHORT, text="Why?")
        assert first.stdout == coeld("ask", "Why?", *SHORT).stdout != "", first.stderr
        other = coeld("run", tiny_next_gguf, "Why?", "--name", "next", *SHORT)
        assert "on this device alone" not in other.stderr
        assert other.stdout not in ("", first.stdout), other.stderr
        status = daemon_status(socket)
        assert (status.engine.model, status.api["completed"]) == ("tiny", 3)


@pytest.mark.slow
def test_the_daemon_of_a_chat_survives_ctrl_c_but_not_the_command(tiny_gguf: Path) -> None:
    coeld("model", "add", tiny_gguf)
    terminal = Terminal("run", "tiny", *SHORT, XDG_STATE_HOME=str(Path.cwd()))
    try:
        terminal.until("> ")
        terminal.interrupt()
        terminal.until("/exit ends")
        terminal.type("Why?\r")
        terminal.until("answered by 1 device")
        children = psutil.Process(terminal.process.pid).children(recursive=True)
    finally:
        terminal.process.kill()
        terminal.ends()
    gone, alive = psutil.wait_procs(children, timeout=30)
    assert (len(gone), alive) == (2, [])


def test_a_daemon_that_cannot_start_says_why(tiny_store) -> None:
    with locked(Path("state")):
        done = coeld("run", "Tiny:latest", "Why?", "--store", tiny_store.root)
    assert done.returncode == 1
    assert "another coeld daemon uses the state directory" in done.stderr


def test_without_a_daemon_the_list_measures_this_device() -> None:
    Path("agent.toml").write_text(Path("agent.toml").read_text() + "[memory]\nbudget_mb = 400\n")
    listed = json.loads(coeld("model", "list", "--json").stdout)["available"]
    smallest, granite = listed[0], next(m for m in listed if m["name"].startswith("granite-3.1-1b"))
    assert granite["device"]["offloading"], "though the store is empty"
    assert smallest["device"]["tokens_per_s"] > 0
    assert smallest["swarm"] is None


def test_empty_input_only_installs_the_model(tiny_gguf: Path) -> None:
    assert coeld("run", tiny_gguf, "-").returncode == 1
    assert not Path("store/models/tiny.json").exists()
    done = coeld("run", tiny_gguf)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert Path("store/models/tiny.json").exists()


def test_a_file_that_changed_is_not_answered_by_its_older_import(
    tiny_store, tiny_next_gguf
) -> None:
    later = time.time() + 1
    os.utime(shutil.copy(tiny_next_gguf, "tiny.gguf"), (later, later))
    done = coeld("run", "tiny.gguf", "Why?", "--store", tiny_store.root)
    assert (done.returncode, "older source" in done.stderr) == (1, True)


@pytest.mark.slow
def test_chats_share_a_daemon_until_the_last_one_ends(tiny_gguf: Path, socket: Path) -> None:
    coeld("model", "add", tiny_gguf)
    chats = [Terminal("run", "tiny", *SHORT, XDG_STATE_HOME=str(Path.cwd())) for _ in range(2)]
    try:
        for chat in chats:
            chat.until("> ")
        daemon = psutil.Process(daemon_status(socket).agent.pid)
        first, second = sorted(chats, key=lambda chat: chat.process.pid != daemon.ppid())
        first.type("/exit\r")
        assert first.ends() == 0
        second.type("Why?\r")
        second.until("answered by 1 device")
        second.type("/exit\r")
        assert second.ends() == 0
    finally:
        for chat in chats:
            chat.process.kill()
    until(lambda: not socket.exists(), "the daemon has outlived its last command")


@pytest.mark.slow
def test_rope_scaling_lets_an_answer_run_to_the_extended_limit(monkeypatch) -> None:
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256}
    folder = write_folder(Path("scaled"), "qwen3", max_position_embeddings=256, rope_scaling=yarn)
    monkeypatch.setenv("COELD_ENGINE_CONTEXT_TOKENS", "2048")
    done = coeld("run", folder, "--temperature", "0", "x" * 1003)
    limit = "1024 tokens, the model's own limit, which engine.context_tokens = 2048 cannot raise"
    assert (done.returncode, f"It holds {limit}" in done.stderr) == (0, True), done.stderr
