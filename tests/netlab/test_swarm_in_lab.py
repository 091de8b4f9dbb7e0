"""Three real daemons, each on a device of its own, on a wired network that is cut and heals."""

import time

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.lab_swarm import swarm_in_lab
from lab.network import missing
from lab.waiting import until
from tests.harness.answers import answer

REASON = missing()
pytestmark = [
    pytest.mark.skipif(REASON is not None, reason=REASON or ""),
    pytest.mark.model,
    pytest.mark.swarm,
    pytest.mark.slow,
]
TOKENS = 40


@pytest.fixture(autouse=True)
def store(real_store: Store, monkeypatch) -> Store:
    monkeypatch.setenv("COELD_STORE", str(real_store.root))
    monkeypatch.setattr(driver, "ORGANISE_S_MAX", 60.0)
    return real_store


def test_a_swarm_answers_through_a_partition_and_is_whole_again_when_it_heals(tmp_path) -> None:
    with swarm_in_lab(tmp_path, [driver.budget_mb(3)] * 3, "lan") as devices:
        driver.wait_settled(devices, 3, time.monotonic())
        lab = devices[0].lab
        undisturbed = answer(devices[0], tokens=TOKENS)[0]
        assert len(undisturbed) > 20
        lonely = max(devices[1:], key=driver.lots_served)
        others = [device for device in devices if device is not lonely]
        text, reason, silence_s = answer(
            devices[0], 10, lambda: lab.partition([d.name for d in others], [lonely.name]), TOKENS
        )
        print(f"longest silence {silence_s:.2f} s")
        assert reason in ("stop", "length")
        assert text == undisturbed
        driver.wait_settled(others, 2, time.monotonic())
        until(lambda: not driver.covered(lonely.status()))  # alone, it cannot hold the model
        lab.heal()
        driver.wait_settled(devices, 3, time.monotonic())
        for device in devices:
            assert answer(device, tokens=TOKENS)[0] == undisturbed


def test_a_disk_with_a_budget_keeps_to_it_and_no_answer_suffers(tmp_path, store) -> None:
    budget = 122  # of 147 MB; a device needs up to 120 for the trunk, its share and its standby
    with swarm_in_lab(tmp_path, [driver.budget_mb(3)] * 3, "lan") as devices:
        driver.wait_settled(devices, 3, time.monotonic())
        # A device without a share is the standby for every layer, and needs more than the budget.
        stage = devices[0].status()["node"]["routes"]["stages"][0]["devices"]
        asked, victim, small = sorted(devices, key=lambda d: d.status()["node"]["me"] in stage)
        small.kill()
        small.use_own_store()
        small.set(network={"blob_mb_per_s": 0})
        small.start()
        driver.wait_settled(devices, 3, time.monotonic())
        undisturbed = answer(asked, tokens=TOKENS)[0]
        until(lambda: (s := small.status()) and s["weights"]["missing_blobs"] == 0)
        blobs = Store(small.folder / "store")
        assert blobs.used_bytes() > budget * 1e6  # a copy of everything, while it may

        small.kill()
        small.set(device={"disk_mb": budget})
        small.start()
        driver.wait_settled(devices, 3, time.monotonic())
        until(lambda: blobs.used_bytes() <= budget * 1e6)
        status = small.status()
        assert status is not None
        assert status["weights"]["deleted_bytes"] > 0
        victim.kill()  # what it takes over has to be fetched, and room to be made
        driver.wait_settled([asked, small], 2, time.monotonic())
        assert answer(small, tokens=TOKENS)[0] == undisturbed
        assert blobs.used_bytes() <= budget * 1e6
