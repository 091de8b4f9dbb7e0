"""Devices with no settings for the network, and the real model: joining, and resting."""

import json
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.household import HomeDevice, household, settle, unite
from lab.network.lab import missing
from tests.conftest import REAL_MODEL
from tests.harness.releases import source_of

pytestmark = [pytest.mark.model, pytest.mark.swarm, pytest.mark.slow]
if reason := missing():
    pytestmark.append(pytest.mark.skip(reason=reason))

WATCHED_S = 30.0
REFERENCE, LOAD_MAX = "6859a38e", 1.3
"""An idle device may use this multiple of the CPU time of release 0.4.0, which runs beside it."""


@pytest.fixture(autouse=True)
def shared_store(real_store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COELD_STORE", str(real_store.root))


@pytest.mark.timing
def test_over_wifi_an_empty_device_serves_soon_after_joining(
    tmp_path: Path, real_store: Store
) -> None:
    model_mb = (real_store.manifest(REAL_MODEL).weights_bytes + driver.encoder_bytes()) / 1e6
    with household(tmp_path, [driver.budget_mb(2)] * 2, "wifi") as (first, new):
        new.use_own_store()
        began_s = time.monotonic()
        for device in (first, new):
            device.start()
            device.wait(lambda status: status["engine"]["kernels"])
        start_s = time.monotonic() - began_s
        code = json.loads(first.coeld("invite", "--json"))["code"]
        began_s = time.monotonic()
        new.coeld("join", code)
        new.wait(lambda status: "MB from device-1" in status["weights"]["fetching"])
        new.wait(lambda status: status["engine"]["stats"].get("lots"))
        first_s = time.monotonic() - began_s
        fetched_mb = new.lab.show()[f"{first.name} > {new.name}"]["bytes"] / 1e6
        settle([first, new])
        print(f"first expert after {first_s:.0f} s, all after {time.monotonic() - began_s:.0f} s")
        assert new.coeld("ask", "--seed", "0", "--max-tokens", "4", "Hello?")
    print(f"{fetched_mb:.0f} MB fetched until then, of {model_mb:.0f}; started in {start_s:.0f} s")
    assert fetched_mb < 1.2 * model_mb, "nothing is fetched twice"  # the link counts headers too
    assert first_s < 10 * start_s


class Usage(NamedTuple):
    cpu_s: float
    sent_bytes: float
    written_bytes: float


def used(device: HomeDevice) -> Usage:
    pids = [pid for part in ("agent", "engine") for pid in device.pids()[part]]
    threads = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    adapter = Path(f"/proc/{pids[0]}/net/dev").read_text().partition("eth0:")[2]
    return Usage(
        sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9,
        int(adapter.split()[8]),
        sum(psutil.Process(pid).io_counters().write_bytes for pid in pids),
    )


def rates(devices: list[HomeDevice]) -> list[Usage]:
    """Return what each device uses per second."""
    before = [*map(used, devices)]
    time.sleep(WATCHED_S)
    per_s = np.subtract([*map(used, devices)], before) / WATCHED_S
    return [Usage(*row) for row in per_s.tolist()]


class ReferenceDevice(HomeDevice):
    def spawn(self, argv, **popen):
        source = source_of(REFERENCE)
        return super().spawn(["env", f"PYTHONPATH={source}", *argv], **popen | {"cwd": source})


@pytest.mark.timing
def test_a_device_that_nobody_asks_comes_to_rest(tmp_path: Path) -> None:
    budgets_mb = [driver.budget_mb(3)] * 3
    with (
        household(tmp_path / "old", budgets_mb, kind=ReferenceDevice) as references,
        household(tmp_path, budgets_mb) as devices,
    ):
        unite(references)
        unite(devices)
        assert REFERENCE in references[0].log
        periods = [rates(references + devices) for _ in range(4)]  # the first include calibration
    reference = min(each.cpu_s for period in periods for each in period[:3])
    samples = [each for period in periods for each in period[3:]]
    print(f"{min(samples).cpu_s:.2%} of a core, against {reference:.2%}", *samples, sep="\n")
    limits = Usage(LOAD_MAX * reference, sent_bytes=2000, written_bytes=8000 / 60)
    assert any(np.less_equal(each, limits).all() for each in samples)


def test_a_paused_device_leaves_its_experts_to_others_and_still_answers(tmp_path: Path) -> None:
    with household(tmp_path, [driver.budget_mb(2)] * 3) as devices:
        unite(devices)
        laptop = max(devices, key=driver.lots_served)
        question = "ask", "--temperature", "0", "--max-tokens", "4", "Hello?"
        laptop.coeld("pause")
        laptop.wait(lambda status: driver.covered(status) and not driver.lots_served(laptop))
        assert laptop.coeld(*question)
        laptop.coeld("resume")
        laptop.wait(lambda _: driver.lots_served(laptop))
