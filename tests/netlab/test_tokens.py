"""Devices that boot together with nothing but a token, on a network and with the real model."""

import time
from pathlib import Path

import pytest

from coeld.store.store import Store
from coeld.trust.join_token import new_token
from lab.daemons import driver
from lab.daemons.household import household, settle
from lab.network.lab import missing

pytestmark = [pytest.mark.model, pytest.mark.swarm, pytest.mark.slow]
if reason := missing():
    pytestmark.append(pytest.mark.skip(reason=reason))


def test_three_identical_devices_become_one_swarm_and_answer(
    tmp_path: Path, real_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = new_token(time.time(), 3600, founds=True).text
    monkeypatch.setenv("COELD_STORE", str(real_store.root))
    monkeypatch.setenv("COELD_SWARM_TOKEN", token)
    with household(tmp_path, [driver.budget_mb(2)] * 3) as devices:
        began_s = time.monotonic()
        for device in devices:
            device.start()
        for device in devices:
            device.wait(lambda status: len(status["node"]["members"]) == 3)
        print(f"one swarm after {time.monotonic() - began_s:.1f} s")
        settle(devices)
        assert devices[2].coeld("ask", "--seed", "0", "--max-tokens", "4", "Hello?")
        for device in devices:
            assert device.wait()["node"]["incarnation"] == 2
            assert token[12:40] not in (device.folder / "log.txt").read_text()
