"""Trained Granite arrives over a line that fails, and serves a cron job and old programs on two
devices that have restarted without their broker."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import jsonschema
import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.driver import COELD, GRANITE
from lab.daemons.hub_server import running_hub
from lab.daemons.mosquitto import Mosquitto
from lab.models.trained_files import download
from lab.waiting import until
from tests.harness.home_line import home_line
from tests.harness.recorded.recordings import replay

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
OUTAGE_S, INSTALL_S = 120, 1800
BUDGET_MB = 1000
"""Two devices hold Granite, and one does not."""
SCHEMA = {
    "type": "object",
    "properties": {"name": {"type": "string", "maxLength": 30}, "euros": {"type": "integer"}},
    "required": ["name", "euros"],
    "additionalProperties": False,
}
SCRIPT = """
echo "Rita pays 41 euros for the lunch." |
    "$0" ask --temperature 0 --format "$1" "Who pays, and how much? Answer in JSON."
"""


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    for name in "published", "store":
        shutil.rmtree(tmp_path / name, ignore_errors=True)


def install_through_outage(folder: Path) -> Store:
    entry, log = lookup(GRANITE), folder / "install.txt"
    download(GRANITE, folder / "published")
    with running_hub() as hub, home_line(hub) as line, log.open("w") as output:
        repository, hub.commit = entry.source.removeprefix("hf:").split("@")
        hub.repositories[repository] = folder / "published"
        line.cut_after_bytes = entry.download_bytes // 3
        command = COELD, "model", "add", GRANITE, "--store", folder / "store"
        variables = os.environ | line.environment | {"HF_HOME": str(folder / "cache")}
        with subprocess.Popen(command, env=variables, stdout=output, stderr=output) as adding:
            try:
                until(lambda: line.away.is_set() or adding.poll() is not None, within_s=INSTALL_S)
                with pytest.raises(subprocess.TimeoutExpired):
                    adding.wait(OUTAGE_S)
                assert "waiting and retrying" in log.read_text()
                line.away.clear()
                assert adding.wait(INSTALL_S) == 0
            finally:
                adding.kill()
                print(log.read_text(), f"the hub has sent {hub.weight_bytes():,} bytes")
        assert hub.weight_bytes() < 1.2 * entry.download_bytes, "it has begun again"
    return Store(folder / "store")


@pytest.mark.full
def test_scripts_and_old_programs_work_after_outages(folder: Path) -> None:
    store, broker = install_through_outage(folder), Mosquitto(folder)
    settings = {"swarm": {"brokers": [broker.url], "neighbours": []}, "api": {"socket": None}}
    fields = {"model": GRANITE, "key": driver.new_key(), "offload": False}
    with driver.configured(folder, [BUDGET_MB] * 2, store, settings=settings, **fields) as devices:
        for device in devices:
            device.prefix = "env", "-u", "RUNTIME_DIRECTORY", f"XDG_RUNTIME_DIR={device.folder}"
            device.socket = device.folder / "coeld/coeld.sock"
        with broker:
            driver.start(devices)
        driver.stop(devices)
        driver.start(devices)
        driver.check_swarm(devices)

        (schema := folder / "schema.json").write_text(json.dumps(SCHEMA))
        matching, free = (
            json.loads(
                subprocess.check_output(
                    ["/bin/sh", "-c", SCRIPT, COELD, form], env={}, cwd=at.folder
                )
            )
            for at, form in zip(devices, (schema, "json"), strict=True)
        )
        print(matching, free)
        jsonschema.validate(matching, SCHEMA)
        assert matching["euros"] == 41
        assert "Rita" in str(free)
        assert replay(devices[0], GRANITE) == []
        assert "The MQTT broker" in devices[0].status()["verdict"]["summary"]
