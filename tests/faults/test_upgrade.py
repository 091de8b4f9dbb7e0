"""A swarm of the previous release, with trained Granite, is upgraded and rolled back."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coeld import __version__
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.agents import DAEMON, ROOT
from lab.daemons.driver import GRANITE, Device
from lab.daemons.group import Chat
from lab.daemons.python_path import with_site
from tests.harness.mixed_releases import PADDED_ANCILLARY_DATA
from tests.harness.releases import BASELINE, source_of

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
QUESTION = "What is the capital of France?"


def coeld(release: Path, *words: str | Path) -> str:
    return subprocess.check_output([sys.executable, "-m", "coeld", *words], cwd=release, text=True)


def restart(devices: list[Device], release: Path) -> None:
    driver.stop(devices)
    for device in devices:
        device.loop_guard = Device.loop_guard if release == ROOT else None
        (site := device.folder / "site").mkdir(exist_ok=True)
        (site / "sitecustomize.py").write_text("" if release == ROOT else PADDED_ANCILLARY_DATA)
        device.start(with_site(DAEMON, str(site)), release)
    for device in devices:
        assert (device.wait()["versions"]["coeld"] == __version__) == (release == ROOT)


def answers(devices: list[Device]) -> dict[str, str]:
    """Return each device's text for the alias, by its id."""
    driver.wait_settled(devices)
    driver.check_swarm(devices)
    options = {"model": "house", "temperature": 0, "ignore_eos": False}
    return {d.wait()["node"]["me"]: Chat(d, QUESTION, 16, **options).finish().text for d in devices}


def test_granite_answers_after_an_upgrade_and_after_a_rollback(granite_store, tmp_path) -> None:
    old, store = source_of(BASELINE), Store(tmp_path / "store")
    coeld(old, "model", "add", GRANITE, "--store", store.root)
    coeld(old, "model", "cp", GRANITE, "house", "--store", store.root)
    budgets, settings = [driver.budget_mb(2, GRANITE)] * 2, {"network": {"host": "localhost"}}
    with driver.configured(tmp_path, budgets, store, settings=settings, model=GRANITE) as devices:
        first, second = devices
        second.use_own_store()
        restart(devices, old)
        code = json.loads(coeld(old, "invite", "--json", "--config", first.config))["code"]
        address = f"127.0.0.1:{first.settings['network']['mqtt_port']}"
        coeld(old, "join", code, "--at", address, "--config", second.config)
        coeld(old, "key", "add", "laptop", "--config", first.config)
        before = answers(devices)
        assert all("Paris" in text for text in before.values())

        for release in ROOT, old:
            restart(devices, release)
            assert answers(devices) == before
            assert "laptop" in coeld(release, "key", "list", "--config", second.config)
