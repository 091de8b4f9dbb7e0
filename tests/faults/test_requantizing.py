"""A plug is pulled and what is left is too small: the answer goes on in fewer bits, and says so."""

import time
from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.driver import Device
from lab.waiting import until
from tests.conftest import REAL_MODEL
from tests.harness.answers import PROMPT, largest

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.swarm]
TOKENS = 120


def requantized(device: Device) -> int:
    status = device.status()
    return status["node"]["routes"]["narrow"] if status else -1


def test_a_swarm_that_became_too_small_answers_on_in_fewer_bits_and_gets_them_back(
    tmp_path: Path, real_store: Store
) -> None:
    manifest = real_store.manifest(REAL_MODEL)
    experts = manifest.shape.layers * manifest.shape.experts
    layer_bytes = manifest.shape.experts * manifest.demand().lot_bytes
    # Three devices hold 36 layers of 30, two 24: they lack the room of 6.
    budget_mb = (manifest.demand().trunk_bytes + int(12.2 * layer_bytes)) // 10**6 + 1
    with driver.configured(tmp_path, [budget_mb] * 3, requantize=True, offload=False) as devices:
        driver.start(devices)
        victim = largest(devices)
        asker, other = (device for device in devices if device is not victim)
        pieces, reason, usage, last, silence_s = 0, "", {}, time.monotonic(), 0.0
        for chunk in driver.stream(asker.socket, PROMPT, TOKENS):
            silence_s, last = max(silence_s, time.monotonic() - last), time.monotonic()
            usage = chunk.get("usage") or usage
            for choice in chunk["choices"]:
                reason = choice["finish_reason"] or reason
                pieces += 1
            if pieces == 15:
                assert requantized(asker) == 0
                victim.kill()
                pieces += 1
        print(f"longest silence {silence_s:.1f} s")
        assert reason in ("stop", "length")
        told = usage["x_coeld"]["narrow"]
        assert (told["of"], told["bits"]) == (experts, 4)
        assert 0 < told["experts"] <= experts
        # The answer tells the most that were; what had to be only on the way is restored.
        left = until(lambda: requantized(asker) == requantized(other) and requantized(asker))
        assert 0 < left <= told["experts"]
        assert until(asker.status)["node"]["routes"]["missing_bytes"] == 0
        for device in (asker, other):  # what the engines hold is what the budget allows
            held = until(device.status)["engine"]["stats"]["weights_bytes"]
            assert held <= budget_mb * 10**6
        print(f"{told['experts']} of {experts} experts in 4 bits")

        victim.start()
        until(lambda: all(requantized(device) == 0 for device in devices))
        driver.wait_settled(devices)
