"""Four daemons have their standbys on a slow disk. One is warm, and one stalls in mid-answer."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, Transcript, swarm_in_lab, transcribe
from lab.daemons.pi_sensors import PiSensors
from lab.network import Disk, Machine, missing
from lab.waiting import until
from tests.conftest import GRANITE
from tests.harness.homes import MODEL, install_model

pytestmark = [
    pytest.mark.swarm,
    pytest.mark.slow,
    pytest.mark.timing,
    pytest.mark.skipif(bool(missing()), reason=missing() or ""),
]
PROMPT, TOKENS = "Write a long story about a lighthouse keeper.", 100
CELSIUS, STALL_S = 78, 2.0


def test_with_a_generated_model(tmp_path: Path, monkeypatch) -> None:
    store = install_model(tmp_path, layers=4, width=16384)
    monkeypatch.setenv("COELD_STORE", str(store.root))
    assert_nobody_loses_work(tmp_path, monkeypatch, MODEL, Machine(0.5, Disk(1)), 0.325)


@pytest.mark.model
@pytest.mark.full
def test_with_granite(granite_store: Store, tmp_path: Path, monkeypatch) -> None:
    assert_nobody_loses_work(tmp_path, monkeypatch, GRANITE, Machine(0.5, Disk(20)), 0.3)


@pytest.mark.model
def test_with_room_for_three_ranks(granite_store: Store, tmp_path: Path, monkeypatch) -> None:
    """A standby in memory may take over during a stall, but the layout and all engines stay."""
    with boards(tmp_path, monkeypatch, GRANITE, Machine(0.5, Disk(20)), 0.31) as devices:
        asked, *others = devices
        before, expected = asked.status()["node"], transcribe(asked, PROMPT, TOKENS)
        for stalled in others:
            assert answer_with_a_stall(asked, stalled, devices)[0].text == expected.text
        driver.drain(devices)
        after = asked.status()["node"]
        assert after["routes"]["fingerprint"] == before["routes"]["fingerprint"]
        assert not any(member["relapses"] for member in after["members"])


@contextmanager
def boards(
    folder: Path, monkeypatch, model: str, machine: Machine, memory_share: float
) -> Iterator[list[LabDevice]]:
    """Each device holds a quarter of the experts. Its `memory_share` of them leaves room for the
    attention of its standby lots, and for an expert pool."""
    board, command = PiSensors(folder / "board", CELSIUS), LabDevice.command
    monkeypatch.setenv("PYTHONPATH", str(driver.ROOT))
    monkeypatch.setenv("LAB_REAL_SENSORS", "1")
    monkeypatch.setattr(
        LabDevice,
        "command",
        lambda one, *words: [*board.coeld, *words] if one.number == 2 else command(one, *words),
    )
    demand = Store(default_store()).manifest(model).demand()
    lots = demand.all_lots.bit_count()
    room = lots * (memory_share * demand.lot_bytes + demand.carried_bytes / 4)
    budgets = [round((demand.trunk_bytes + room) / 1e6)] * 4
    options = {"model": model, "machines": [machine] * 4, "key": driver.new_key()}
    with swarm_in_lab(folder, budgets, **options) as devices, devices[0].lab.fast_forward():
        driver.drain(devices)
        yield devices


def assert_nobody_loses_work(
    folder: Path, monkeypatch, model: str, machine: Machine, memory_share: float
) -> None:
    """No device has room for a third of the model, so all standbys are on disk."""
    with boards(folder, monkeypatch, model, machine, memory_share) as devices:
        coordinator, warm = driver.coordinator_of(devices[0], devices), devices[1]
        asked, *_, rank = (each for each in devices if each is not coordinator)
        before, expected = asked.status()["node"], transcribe(asked, PROMPT, TOKENS)
        assert all(member["takeover_s"] > 2 * STALL_S for member in before["members"])

        at_rest_bytes = held_bytes(devices)
        for stalled in rank, coordinator:
            wait_for_empty_pools(devices, at_rest_bytes)
            answer, after_stall_bytes = answer_with_a_stall(asked, stalled, devices)
            assert (answer.text, answer.reason) == (expected.text, "length")
            assert after_stall_bytes > at_rest_bytes, "nobody has read ahead"

        assert "continues without" not in (asked.folder / "log.txt").read_text()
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


def answer_with_a_stall(
    asked: LabDevice, stalled: LabDevice, devices: list[LabDevice]
) -> tuple[Transcript, int]:
    """Also return the bytes of experts that all have in memory when the stall ends."""
    held = []

    def stall(pieces: int) -> None:
        if pieces == 1:
            stalled.signal(signal.SIGSTOP)
            asked.sleep(STALL_S)
            stalled.signal(signal.SIGCONT)
            held.append(held_bytes(devices))

    with asked.lab.dilated(asked.lab.dilation):  # the devices then leave this process a core
        return transcribe(asked, PROMPT, TOKENS, stall), held[0]


def wait_for_empty_pools(devices: list[LabDevice], at_rest_bytes: int) -> None:
    waiting = {"within_s": driver.DRAIN_S_MAX, "poll_s": 0.5, "clock": devices[0]}
    until(lambda: held_bytes(devices) <= at_rest_bytes, "what was read ahead stays", **waiting)


def held_bytes(devices: list[LabDevice]) -> int:
    return sum(each.status()["engine"]["stats"]["offload"]["in_memory_bytes"] for each in devices)
