"""A device of the previous release is named with the remedy, and is given no experts."""

import math
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from coeld.importing.importer import Precision
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.records import VERSION
from lab.daemons.agents import ROOT, Daemon, serving
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid
from tests.harness.releases import PREVIOUS, SOURCES, source_of

BEFORE = "afa80b9"
"""This early release cannot name a peer of another version."""

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
ASKED = {"prompt": "One two three", "temperature": 0, "max_tokens": 24}


@pytest.fixture(scope="module")
def before() -> Path:
    return source_of(BEFORE)


@pytest.fixture
def store(before: Path, tiny_gguf: Path, tmp_path: Path) -> Store:
    """As the previous release writes it."""
    add = "model", "add", str(tiny_gguf), "--name", "tiny"
    environment = os.environ | {"COELD_STORE": str(tmp_path / "store")}
    subprocess.run([sys.executable, "-m", "coeld", *add], cwd=before, env=environment, check=True)
    return Store(tmp_path / "store")


@contextmanager
def swarm(folder: Path, store: Store, folders: dict[str, Path], **memory: Any) -> Iterator[Any]:
    """A device of the coeld in each of these folders; all know the first."""
    devices, neighbours = [], []
    try:
        for name, home in folders.items():
            device = Daemon(
                folder / name,
                store.root,
                memory={"budget_mb": 100} | memory,
                engine={"threads": 1},
                swarm={"discovery": "off", "neighbours": neighbours},
            )
            if home.is_relative_to(SOURCES):  # earlier releases read files on their event loop
                device.loop_guard = None
            devices.append(device.start(folder=home))
            port = device.wait(lambda status: status["bus"]["broker_port"])["bus"]["broker_port"]
            neighbours = neighbours or [f"127.0.0.1:{port}"]
        yield devices
    finally:
        for device in devices:
            device.kill()


@pytest.mark.parametrize("first", ["old", "new"])
def test_a_device_of_the_previous_release_is_named_and_not_used(
    first: str, before: Path, store: Store, tmp_path: Path
) -> None:
    folders = {"old": before, "new": ROOT}
    order = {name: folders[name] for name in sorted(folders, key=lambda name: name != first)}
    with swarm(tmp_path, store, order) as devices:
        old, new = devices if first == "old" else reversed(devices)
        node = old.wait(serving)["node"]["me"]
        status = new.wait(lambda status: serving(status) and status["bus"]["older"])
        assert [one["node"] for one in status["bus"]["older"]] == [node]
        assert node not in status["node"]["owners"]
        assert "speaks an older version of coeld: update it" in new.log
        old.wait(lambda status: status["bus"]["malformed"])
        assert "update the older device" in old.log
        for device in devices:
            assert device.request("POST", "/v1/completions", ASKED)[0] == 200


@pytest.fixture(scope="module")
def raised(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """This source with the next version of the protocol, which no release can work with."""
    tree = tmp_path_factory.mktemp("raised")
    path = shutil.copytree(ROOT / "coeld", tree / "coeld") / "wire/records.py"
    line = "\nVERSION: Final = {}\n".format
    path.write_text(path.read_text().replace(line(VERSION), line(VERSION + 1)))
    return tree


@pytest.mark.parametrize("majority", ["old", "new"])
def test_a_split_swarm_blames_its_versions_and_not_its_memory(
    majority: str, raised: Path, tmp_path: Path, capsys
) -> None:
    store, folders = Store(tmp_path / "store"), {"old": source_of(PREVIOUS), "new": raised}
    source = write_hybrid(tmp_path / "m", "qwen3_5")
    size = import_file(store, source, "tiny", precision=Precision(32, 32)).weights_bytes
    memory = {"budget_mb": math.ceil(0.36 * size / 1e6), "offload": False, "narrow": False}
    folders["third"] = folders[majority]
    with swarm(tmp_path, store, folders, **memory) as (old, new, _third):
        for device, age in (old, "newer"), (new, "older"):
            device.wait(lambda s, age=age: s["bus"][age] and s["node"]["routes"]["missing_bytes"])
            for command in ["status"], ["status", "--verbose"], ["doctor"], ["auction"]:
                main([*command, "--socket", str(device.socket)])
                shown = " ".join("".join(capsys.readouterr()).split())
                assert "are incompatible: this device has " in shown, command
                assert not any(word in shown for word in (" away", "raise memory", "mdns_name"))
        code, body = new.request("POST", "/v1/completions", ASKED)
        assert code == 503
        assert "is older, and incompatible. Update coeld there." in str(body)
        assert "memory" not in str(body)
