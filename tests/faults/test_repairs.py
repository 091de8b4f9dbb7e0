"""With real daemons, the advised `coeld model add` and `coeld doctor --fix` bring a model back."""

import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coeld.store.damage import needs_repair
from coeld.store.staging import staged
from coeld.store.store import Store
from lab.daemons.agents import Daemon, running
from lab.daemons.driver import free_ports
from lab.daemons.hub_server import running_hub

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
SOURCE, NAME = "hf:org/Tiny-GGUF", "tiny"


@pytest.fixture(autouse=True)
def hub(tiny_gguf: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with running_hub() as server:
        server.repositories["org/Tiny-GGUF"] = tiny_gguf.parent
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        yield


def device(folder: Path, **sections: dict[str, Any]) -> Daemon:
    usual = {"model": {"name": SOURCE}, "memory": {"budget_mb": 50}, "engine": {"threads": 1}}
    return Daemon(folder, folder / "store", **usual | sections)


def verdict(daemon: Daemon, words: str) -> dict[str, Any]:
    """Wait for a verdict whose headline contains these words."""
    found = daemon.wait(lambda status: words in "{state}: {summary}".format(**status["verdict"]))
    return found["verdict"]


def run(daemon: Daemon, command: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", *shlex.split(command), "--config", str(daemon.config)]
    return subprocess.run(words, capture_output=True, text=True, timeout=120)


def damage(daemon: Daemon, part: str) -> Store:
    store = Store(daemon.folder / "store")
    manifest = store.manifest(NAME)
    for ref in manifest.expert_blobs() if part == "experts" else [manifest.head]:
        path = store.blob_path(ref)
        path.chmod(0o644)
        path.write_bytes(path.read_bytes()[::-1])
    return store


def test_a_model_is_installed_and_its_only_copy_is_repaired(tmp_path: Path) -> None:
    alone = device(tmp_path / "alone")
    with running(alone):
        command = verdict(alone, f"unavailable: {NAME} is not installed")["command"]
        with staged(Store(alone.folder / "store"), NAME) as staging:
            staging.report(0.25)
            alone.wait(lambda status: status["verdict"]["progress"] == 0.25)
            verdict(alone, f"starting: {NAME} is being installed on alone")
        assert run(alone, command).returncode == 0
        verdict(alone, "ready: ")
        for part in ("experts", "head"):
            alone.stop()
            damage(alone, part)
            done = run(alone, verdict(alone.start(), "unavailable: ")["command"])
            assert done.returncode == 0, done.stderr
            verdict(alone, "ready: ")


def test_damaged_files_are_fetched_from_another_device(tmp_path: Path) -> None:
    ports = free_ports(2)
    swarm = {"neighbours": [f"127.0.0.1:{port}" for port in ports]}
    sound, damaged = (
        device(tmp_path / name, network={"mqtt_port": port}, swarm=swarm)
        for name, port in zip(("sound", "damaged"), ports, strict=True)
    )
    for each in (sound, damaged):
        assert run(each, f"coeld model add {SOURCE}").returncode == 0
    store = damage(damaged, "experts")
    with running(damaged):
        verdict(damaged, "unavailable: Some weights cannot be loaded")
        with running(sound):
            # The daemon's own retries may have fetched what it serves before the verdict is read.
            damaged.wait(lambda status: status["verdict"]["command"] in ("coeld doctor --fix", ""))
            assert " were damaged" in run(damaged, "coeld doctor --fix").stdout
            damaged.wait(lambda status: not status["weights"]["missing_blobs"])
            for each in (sound, damaged):
                verdict(each, "ready: ")
            assert not needs_repair(store, NAME)
