"""Three real devices live through random faults, any of them deadly (lab/daemons/chaos.py)."""

from pathlib import Path
from random import Random

import pytest

from lab.daemons.chaos import Chaos, ChaosDevice
from lab.daemons.disasters import schedule
from lab.daemons.lab_swarm import swarm_in_lab
from lab.network import missing
from lab.sizes import sized
from tests.harness.homes import BUDGET_MB, MODEL

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
PACE = 0.3
HASTE = {"heartbeat_ms": 200, "silence_ms": 1000, "suspicion_ms": 300}
"""Disasters are shorter here, so devices are less patient as well."""


@pytest.mark.skipif(bool(missing()), reason=missing() or "")
def test_random_faults_lose_no_answer_change_no_token_and_leave_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home_store
) -> None:
    monkeypatch.setenv("COELD_STORE", str(home_store.root))
    options = {"model": MODEL, "kind": ChaosDevice, "swarm": HASTE}
    with swarm_in_lab(tmp_path, [BUDGET_MB] * 3, **options) as devices:
        devices[0].lab.prioritize()  # they have short deadlines, and mostly sleep
        chaos = Chaos(devices)
        for seed in range(sized(10, 20)):
            disasters = schedule(Random(seed), [device.name for device in devices], PACE)
            print(f"seed {seed}:", *disasters, sep="\n  ")
            with chaos.round():
                chaos.play(disasters)
            assert not chaos.referee.broken, f"seed {seed}"
        chaos.wait_disconnected()
