"""A device of an incompatible release is named with the remedy, and is given no experts."""

import math
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from coeld.importing.importer import Precision
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.records import VERSION
from lab.daemons.agents import ROOT, Daemon, alive
from lab.models.importing import import_file, linked
from lab.models.tiny_hybrids import write_hybrid
from tests.harness.releases import BASELINE, INCOMPATIBLE, SOURCES, source_of

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
ASKED = {"prompt": "One two three", "temperature": 0, "max_tokens": 24}


@contextmanager
def swarm(folder: Path, store: Store, folders: dict[str, Path], **memory: Any) -> Iterator[Any]:
    """A device of the coeld in each of these folders; each knows those before it."""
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
            neighbours = [*neighbours, f"127.0.0.1:{port}"]
        yield devices
    finally:
        for device in devices:
            device.kill()


@pytest.mark.parametrize("first", ["old", "new"])
def test_a_member_below_the_lowest_level_is_named_and_not_used_until_its_upgrade(
    first: str, tiny_store: Store, tmp_path: Path
) -> None:
    store = linked(tiny_store, tmp_path / "store")
    folders = {"old": source_of(INCOMPATIBLE), "new": ROOT, "third": ROOT}
    order = {name: folders[name] for name in sorted(folders, key=lambda name: name != first)}
    with swarm(tmp_path, store, order) as devices:
        old, *others = sorted(devices, key=lambda device: device.folder.name != "old")
        node = old.wait()["node"]["me"]

        def is_apart(status: dict[str, Any]) -> bool:
            states = {one["node"]: one["state"] for one in status["devices"]}
            is_named = states.pop(node, "") == "incompatible"
            return is_named and [*states.values()] == ["answers alone"] * len(others)

        for device in others:
            status = device.wait(is_apart)
            assert [one["coeld_version"][:5] for one in status["bus"]["older"]] == ["0.5.0"]
            assert "is older, and incompatible" in status["verdict"]["summary"]
            assert node not in status["node"]["owners"]
            assert not status["bus"]["malformed"]
        epochs = [device.wait()["node"]["routes"]["epoch"] for device in others]
        for _ in range(5):
            old.request("POST", "/v1/completions", ASKED)
            for device in others:
                assert device.request("POST", "/v1/completions", ASKED)[0] == 200
        assert [device.wait(is_apart)["node"]["routes"]["epoch"] for device in others] == epochs

        old.stop()
        old.set(swarm={"neighbours": [f"127.0.0.1:{status['bus']['broker_port']}"]})
        old.start()
        for device in others:
            device.wait(lambda status: alive(status) == 3 and not status["bus"]["older"])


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
    store, folders = Store(tmp_path / "store"), {"old": source_of(BASELINE), "new": raised}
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
