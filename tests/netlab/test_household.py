"""Devices with no settings for the network, and the real model: joining, and resting."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.household import HomeDevice, household, settle, unite
from lab.network.lab import missing
from tests.conftest import REAL_MODEL

pytestmark = [pytest.mark.model, pytest.mark.swarm, pytest.mark.slow]
if reason := missing():
    pytestmark.append(pytest.mark.skip(reason=reason))

WATCHED_S = 30.0
SENT_PER_S_MAX = 2000
LOAD_MAX = 1.7
"""Limits a device's CPU time, as a multiple of `reference_load` in the same seconds. That is
1.25 % of a core of an EPYC (Zen 3)."""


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


def used(device: HomeDevice) -> Iterator[float]:
    """So far: seconds of a core by agent and by engine, bytes sent, bytes written."""
    processes = [psutil.Process(pid) for part in ("agent", "engine") for pid in device.pids()[part]]
    for process in processes:
        threads = Path(f"/proc/{process.pid}/task").glob("*/schedstat")
        yield sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9
    adapter = Path(f"/proc/{processes[0].pid}/net/dev").read_text().partition("eth0:")[2]
    yield int(adapter.split()[8])
    yield sum(process.io_counters().write_bytes for process in processes)


def reference_load() -> float:
    """Do fixed Python work ten times a second for WATCHED_S, and return its share of a core."""
    began_s = time.thread_time()
    for _ in range(int(10 * WATCHED_S)):
        time.sleep(0.1)
        sorted({str(number): number for number in range(2000)})
    return (time.thread_time() - began_s) / WATCHED_S


def is_quiet(device: HomeDevice) -> bool:
    before = [*used(device)]
    reference = reference_load()
    rates = ((now - then) / WATCHED_S for now, then in zip(used(device), before, strict=True))
    agent, engine, sent, written = rates
    print(f"agent {agent:.2%}, engine {engine:.2%}, {sent:.0f} B/s, {60 * written:.0f} B/min")
    load = (agent + engine) / reference
    print(f"{load:.2f} times the reference load of {reference:.2%}")
    return load <= LOAD_MAX and sent <= SENT_PER_S_MAX and 60 * written <= 8000


@pytest.mark.timing
@pytest.mark.idle
@pytest.mark.measured
def test_a_device_that_nobody_asks_comes_to_rest(tmp_path: Path) -> None:
    with household(tmp_path, [driver.budget_mb(3)] * 3) as devices:
        unite(devices)
        assert any(map(is_quiet, 2 * devices))  # by turns: at first links and kernels are measured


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
