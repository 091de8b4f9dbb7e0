"""Trained SmolLM2 on real daemons: a burst at one address reaches the replicas that it calls up."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.group import Chat
from lab.waiting import until
from tests.harness.mixed_releases import ReleaseDevice

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.model]
TOKENS = 64
WAIT_S = 900
PLACES = 4
GATE = """
import os, sys, time

if "coeld.engine" in sys.orig_argv:
    from coeld.engine.core.scheduler import Scheduler

    turn = Scheduler.turn

    def gated(scheduler):
        if os.path.exists({flag!r}) and all(each.generated > 8 for each in scheduler.active):
            time.sleep(0.02)
        else:
            turn(scheduler)

    Scheduler.turn = gated
"""
"""While the flag exists, answers stop after a few tokens, as if the boards were far slower."""


class GatedDevice(ReleaseDevice):
    def command(self, *words: str | Path) -> list[str | Path]:
        usual = super().command(*words)
        with (self.folder / "site" / "sitecustomize.py").open("a") as site:
            site.write(GATE.format(flag=str(self.folder.parent / "hold")))
        return usual


@contextmanager
def one_holder(folder: Path, store: Store, count: int) -> Iterator[list[driver.Device]]:
    """Only the first device computes. The others are too slow for a share, or to be replicas for
    one user. The file `hold` stops the answers."""
    budgets_mb = [round(1.2 * store.manifest(driver.MODEL).weights_bytes / 1e6) + 100] * count
    with driver.configured(folder, budgets_mb, store, GatedDevice, key=driver.new_key()) as devices:
        for device in devices[1:]:
            device.seem_slower(4)
        driver.start(devices)
        driver.drain(devices)
        assert answering_alone(devices[0]) == []
        yield devices


def answering_alone(device: driver.Device) -> list[str]:
    node = device.status()["node"]
    return [
        each["name"]
        for each in node["members"]
        if each["node"] in node["routes"]["answering_alone"]
    ]


def ask(entry: driver.Device, number: int, **options) -> Chat:
    return Chat(entry, f"Tell me about the number {number}.", TOKENS, WAIT_S, **options)


def decoding(entry: driver.Device) -> Counter[str]:
    requests = (each for each in entry.status()["requests"] if each["state"] == "decode")
    return Counter(each.get("coordinator", entry.name) for each in requests)


def burst(devices: Sequence[driver.Device], count: int) -> list[Chat]:
    """Ask the first device, and return when every device has taken its part."""
    chats, full = [ask(devices[0], n) for n in range(count)], {d.name: PLACES for d in devices}
    until(lambda: decoding(devices[0]) == full, "the replicas stay idle", within_s=300)
    return chats


def test_two_replicas_answer_the_eight_of_twelve_requests_that_wait(tmp_path, real_store) -> None:
    with one_holder(tmp_path, real_store, 3) as devices:
        (tmp_path / "hold").touch()
        chats = burst(devices, 12)
        (tmp_path / "hold").unlink()
        answered = Counter(chat.finish().details["coordinator"] for chat in chats)
        assert answered == {device.name: PLACES for device in devices}


def test_24_requests_spread_over_four_daemons_and_outlive_one(tmp_path, real_store) -> None:
    with one_holder(tmp_path, real_store, 4) as devices:
        entry, victim = devices[0], devices[2]
        (tmp_path / "hold").touch()
        chats = burst(devices, 24)
        victim.kill()
        (tmp_path / "hold").unlink()
        texts = [chat.finish().text for chat in chats]

        computed = Counter(name for chat in chats for name in chat.details["devices"])
        assert all(computed[device.name] >= PLACES for device in devices), computed
        assert entry.status()["requests"] == []
        stats = [each.status()["engine"]["stats"] for each in devices if each is not victim]
        assert [each["requests"] + each["waiting"] for each in stats] == [0] * 3
        assert texts == [ask(entry, n, cache_prompt=False).finish().text for n in range(24)]
