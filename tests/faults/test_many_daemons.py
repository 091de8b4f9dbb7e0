"""More real daemons than the eight of a lone user's round: a burst, and members on the baseline."""

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from coeld.store.store import Store
from coeld.swarm.deployment.triggers import DRIFT_S
from lab.daemons import driver
from lab.daemons.group import Chat
from lab.sizes import sized
from lab.waiting import until
from tests.harness.mixed_releases import ReleaseDevice, baseline

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.model]
TOKENS = 48
HURRIED = """
import sys
from coeld.swarm.deployment import drift
from coeld.swarm.perception import workload
from coeld.ui.cli import main
workload.PERIOD_S, workload.HALF_LIFE_PERIODS, drift.DRIFT_S = 10.0, 0.1, {drift_s}
sys.exit(main(sys.argv[1:]))
"""
WAIT_S = sized(DRIFT_S / 10, DRIFT_S)
"""A gain opens a round after this time, which is the daemon's own with --full."""


class HurriedDevice(ReleaseDevice):
    """Learns its workload within seconds instead of hours."""

    def command(self, *words: str | Path) -> list[str | Path]:
        usual = super().command()
        python = usual[: usual.index(sys.executable) + 1]
        return [*python, "-c", HURRIED.format(drift_s=WAIT_S), *words]


def ask(entry: driver.Device, users: int) -> list[Chat]:
    chats = [Chat(entry, f"Count to {user}.", TOKENS, 300) for user in range(users)]
    return [chat.finish() for chat in chats]


def routes(device: driver.Device) -> dict:
    return device.status()["node"]["routes"]


def rounds(devices: Sequence[driver.Device]) -> set[int]:
    return {device.request("GET", "/auction")[1]["round"]["number"] for device in devices}


def whole_mb(store: Store) -> int:
    return round(1.2 * store.manifest(driver.MODEL).weights_bytes / 1e6)


def test_an_idle_device_answers_a_burst_with_the_same_text(tmp_path, real_store) -> None:
    """The second device is too slow for a share, or to be a replica for one user."""
    budgets_mb = [whole_mb(real_store)] * 2
    with driver.configured(tmp_path, budgets_mb, real_store, key=driver.new_key()) as (fast, slow):
        fast.set(engine={"requests_max": 1})
        slow.seem_slower(4)
        driver.start([fast, slow])
        driver.drain([fast, slow])
        before, texts = routes(fast), [chat.text for chat in ask(fast, 2)]
        assert before["answering_alone"] == []

        def is_shared() -> bool:
            chats = ask(fast, 12)
            assert [chat.text for chat in chats[:2]] == texts
            return any(chat.details["devices"] == [slow.name] for chat in chats)

        until(is_shared, "the idle device does not help", within_s=300)
        assert routes(fast)["epoch"] == before["epoch"]


def test_twelve_daemons_of_both_releases_open_no_round_under_steady_use(tmp_path, real_store):
    budgets_mb, key = [whole_mb(real_store)] * 12, driver.new_key()
    with driver.configured(tmp_path, budgets_mb, real_store, HurriedDevice, key=key) as devices:
        for device in devices[1::3]:
            device.release = baseline()
        driver.start(devices)
        driver.drain(devices)
        entry = devices[0]

        def has_many_users() -> bool:
            ask(entry, 12)
            return (routes(entry)["workload"] or {"users": 1})["users"] >= 4

        until(has_many_users, "the workload is not measured", within_s=300)
        entry.sleep(1.5 * WAIT_S)  # the time in which the layout may follow that workload
        driver.drain(devices)
        (settled,) = rounds(devices)
        entry.sleep(2 * WAIT_S)
        assert rounds(devices) == {settled}
        assert len({chat.text for each in devices[:2] for chat in ask(each, 1)}) == 1
        assert all(device.status()["verdict"]["state"] == "ready" for device in devices)
