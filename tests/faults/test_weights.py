"""Only one device has the model: the others get from it what they need, and answer the same."""

from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.driver import Device
from lab.waiting import until
from tests.conftest import REAL_MODEL
from tests.harness.answers import answer, ask

pytestmark = [pytest.mark.model, pytest.mark.swarm]
TOKENS = 40


def on_disk(device: Device) -> int:
    return sum(path.stat().st_size for path in (device.folder / "store" / "blobs").iterdir())


@pytest.mark.slow
def test_devices_without_the_model_fetch_it_and_outlive_who_had_it(
    tmp_path: Path, real_store: Store
) -> None:
    settings = {"network": {"blob_mb_per_s": 0}}
    with driver.configured(tmp_path, [driver.budget_mb(3)] * 3, settings=settings) as devices:
        for device in devices[1:]:
            device.use_own_store()
            device.set(model={"name": ""})
        driver.start(devices)
        undisturbed = answer(devices[1], tokens=TOKENS)[0]
        assert answer(devices[0], tokens=TOKENS)[0] == undisturbed
        whole = sum(ref.bytes for ref in real_store.manifest(REAL_MODEL).blobs())
        total = whole + driver.encoder_bytes()
        for device in devices[1:]:  # what it serves came first, the rest follows
            until(lambda d=device: d.status()["weights"]["missing_blobs"] == 0)
            until(lambda d=device: d.status()["weights"]["fetched_bytes"] >= total)
            assert (device.status()["weights"]["fetched_bytes"], on_disk(device)) == (total, whole)
        sent = [device.status()["weights"]["sent_bytes"] for device in devices]
        assert sum(sent) >= 2 * whole
        assert sent[0] >= whole

        devices[0].kill()  # the only one that has ever imported the model
        driver.wait_settled(devices[1:])
        assert answer(devices[2], tokens=TOKENS)[0] == undisturbed


@pytest.mark.slow
def test_a_device_that_leaves_with_the_only_copy_is_named_and_can_bring_it_back(
    tmp_path: Path, real_store: Store
) -> None:
    with driver.configured(tmp_path, [300] * 2) as devices:
        other, owner = devices
        other.use_own_store()
        other.set(network={"blob_mb_per_s": 10})
        for device in devices:
            device.start()
        until(lambda: (now := other.status()) and now["engine"]["model"])
        owner.kill()  # the experts would take eight seconds more
        (trouble,) = until(lambda: other.status()["node"]["troubles"])
        assert "left with device-2." in trouble
        status, refusal = ask(other)
        assert (status, "left with device-2." in refusal["error"]["message"]) == (503, True)
        owner.start()
        driver.wait_settled(devices)
        assert (ask(other)[0], other.status()["node"]["troubles"]) == (200, [])
