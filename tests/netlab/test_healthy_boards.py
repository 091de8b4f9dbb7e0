"""Four daemons have their standbys on a slow disk. One is warm, and one stalls in mid-answer."""

import signal
from pathlib import Path

import pytest

from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, swarm_in_lab, transcribe
from lab.daemons.pi_sensors import PiSensors
from lab.network import Disk, Machine, missing
from tests.conftest import GRANITE
from tests.harness.homes import MODEL, install_model

pytestmark = [pytest.mark.swarm, pytest.mark.skipif(bool(missing()), reason=missing() or "")]
PROMPT, TOKENS = "Write a long story about a lighthouse keeper.", 60
CELSIUS, STALL_S = 78, 2.0
MEMORY_SHARE = 0.31
"""Each device has room for this share of the experts, and holds a quarter."""


def test_with_a_generated_model(tmp_path: Path, monkeypatch) -> None:
    store = install_model(tmp_path, layers=4, width=16384)
    monkeypatch.setenv("COELD_STORE", str(store.root))
    assert_nobody_loses_work(tmp_path, monkeypatch, MODEL, Machine(0.5, Disk(1)))


@pytest.mark.slow
@pytest.mark.model
def test_with_granite(granite_store: Store, tmp_path: Path, monkeypatch) -> None:
    assert_nobody_loses_work(tmp_path, monkeypatch, GRANITE, Machine(0.5, Disk(20)))


def assert_nobody_loses_work(folder: Path, monkeypatch, model: str, machine: Machine) -> None:
    board, command = PiSensors(folder / "board", CELSIUS), LabDevice.command
    monkeypatch.setenv("PYTHONPATH", str(driver.ROOT))
    monkeypatch.setattr(
        LabDevice,
        "command",
        lambda one, *words: [*board.coeld, *words] if one.number == 2 else command(one, *words),
    )
    demand = Store(default_store()).manifest(model).demand()
    lots = demand.all_lots.bit_count()
    room = lots * (MEMORY_SHARE * demand.lot_bytes + demand.carried_bytes / 4)
    budgets = [round((demand.trunk_bytes + room) / 1e6)] * 4
    options = {"model": model, "machines": [machine] * 4, "key": driver.new_key()}
    with swarm_in_lab(folder, budgets, **options) as devices, devices[0].lab.fast_forward():
        driver.wait_quiet(devices)
        asked, warm = driver.coordinator_of(devices[0], devices), devices[1]
        stalled = next(each for each in reversed(devices) if each is not asked)
        others = [each for each in devices if each is not stalled]
        before, expected = asked.status()["node"], transcribe(asked, PROMPT, TOKENS)
        assert all(member["takeover_s"] > 2 * STALL_S for member in before["members"])
        weights_bytes = [held_bytes(device) for device in others]

        def stall(pieces: int) -> None:
            if pieces == 1:
                with asked.lab.dilated(asked.lab.dilation):
                    stalled.signal(signal.SIGSTOP)
                    asked.sleep(STALL_S)
                    stalled.signal(signal.SIGCONT)

        answer = transcribe(asked, PROMPT, TOKENS, stall)

        assert (answer.text, answer.reason) == (expected.text, "length")
        assert sum(map(held_bytes, others)) > sum(weights_bytes), "nobody has read ahead"
        assert warm.status()["sensors"]["heat"]["celsius"] == CELSIUS
        statuses = [device.status() for device in devices]
        calls = [
            each for status in statuses for each in status["engine"]["stats"]["peers"].values()
        ]
        assert not any(each["failures"] for each in calls)
        assert any(each["stalls"] for each in calls)
        for status in statuses:
            assert status["node"]["routes"]["fingerprint"] == before["routes"]["fingerprint"]
            assert len({member["kernel_mb_per_s"] for member in status["node"]["members"]}) == 1


def held_bytes(device: LabDevice) -> int:
    return device.status()["engine"]["stats"]["offload"]["in_memory_bytes"]
