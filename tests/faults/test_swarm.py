"""Real daemons with the real model: they organise themselves, lose devices, and go on.

Driven with the demo's own Device, so that the demo is tested too.
"""

import os
import time
from pathlib import Path

import pytest

from coeld.store.store import Store
from coeld.units import size_text
from lab.daemons import driver
from lab.daemons.driver import Device
from lab.waiting import until
from tests.conftest import REAL_MODEL
from tests.harness.answers import FAILOVER_SHARE_MAX, PROMPT, answer, ask, largest

pytestmark = [pytest.mark.model, pytest.mark.swarm, pytest.mark.usefixtures("real_store")]


@pytest.fixture
def third(real_store: Store) -> int:
    """Megabytes with which two devices hold everything, one does not."""
    return driver.budget_mb(3)


def at_rest_with_all_bits(device: Device) -> bool:
    """Does everybody serve what it won, as it is stored?"""
    status = device.status()
    members = status["node"]["members"] if status else [{"narrow": 1}]
    return all(not m["narrow"] and m["serving"] == m["claimed"] for m in members)


@pytest.mark.slow
@pytest.mark.timing
def test_survivors_with_just_enough_room_go_on_with_all_bits_though_one_seems_slow(
    tmp_path,
) -> None:
    with driver.configured(tmp_path, [80] * 3, requantize=True) as devices:
        devices[2].seem_slower(20)
        formed_s = driver.start(devices)
        until(lambda: at_rest_with_all_bits(devices[0]))
        undisturbed = answer(devices[0])[0]
        text, _reason, silence_s = answer(devices[0], 15, devices[1].kill)
        print(f"longest silence {silence_s:.2f} s; formed in {formed_s:.1f} s")
        assert text == undisturbed
        assert silence_s <= formed_s, "a survivor loads first, but that beats a restart"


def first_token_s(folder: Path, budgets_mb: list[int]) -> float:
    """Returns the time from a cold start of these devices to their first token."""
    started = time.monotonic()
    with driver.configured(folder, budgets_mb) as devices:
        for device in devices:
            device.start()
        devices[0].wait(driver.covered)
        next(driver.stream(devices[0].socket, PROMPT, 2))
        return time.monotonic() - started


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.idle
def test_three_devices_start_no_slower_together_than_one_after_the_other(tmp_path, third) -> None:
    alone_s = first_token_s(tmp_path / "alone", [400])
    together_s = first_token_s(tmp_path / "together", [third] * 3)
    print(f"cold start to first token {together_s:.1f} s; one device {alone_s:.1f} s")
    assert together_s <= 3 * alone_s


@pytest.mark.slow
def test_a_swarm_that_became_too_small_says_what_is_missing_and_recovers(
    tmp_path, real_store
) -> None:
    manifest = real_store.manifest(REAL_MODEL)
    experts = manifest.weights_bytes - manifest.demand().trunk_bytes
    half = int((manifest.demand().trunk_bytes + experts * 0.6) / 1e6)
    with driver.configured(tmp_path, [half, half], offload=False) as devices:
        driver.start(devices)
        assert ask(devices[0])[0] == 200
        devices[1].kill()
        status, body = until(lambda: (got := ask(devices[0]))[0] == 503 and got)
        assert status == 503
        missing = body["error"]["missing_bytes"]
        assert 0 < missing < experts
        assert size_text(missing) in body["error"]["message"]
        devices[1].start()
        until(lambda: ask(devices[0])[0] == 200)


@pytest.mark.slow
def test_one_device_that_is_too_small_for_the_model(tmp_path, third) -> None:
    with driver.configured(tmp_path, [third], offload=False) as (device,):
        device.start().wait()
        status, body = until(lambda: (got := ask(device))[0] == 503 and got)
        body = until(lambda: (got := ask(device)[1]["error"]).get("missing_bytes") and got)
        assert "MB of memory are missing" in body["message"]
        assert status == 503


@pytest.mark.slow
def test_an_engine_that_dies_alone_is_started_again(tmp_path, real_store) -> None:
    with driver.configured(tmp_path, [400]) as (device,):
        driver.start([device])
        pid = device.status()["engine"]["pid"]
        os.kill(pid, 9)
        until(lambda: (now := device.status()["engine"]["pid"]) and now != pid)
        driver.wait_settled([device])
        assert ask(device)[0] == 200


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.timing
def test_three_devices_organise_themselves_over_mosquitto(tmp_path, third, mosquitto) -> None:
    settings = {"swarm": {"brokers": [mosquitto.url]}}
    with driver.configured(tmp_path, [third] * 3, settings=settings) as devices:
        formed_s = driver.start(devices)
        undisturbed, _reason, _silence_s = answer(devices[0])
        victim = largest(devices)
        asker = next(device for device in devices if device is not victim)
        text, _reason, silence_s = answer(asker, 15, victim.kill)
        print(f"longest silence {silence_s:.2f} s; formed in {formed_s:.1f} s")
        assert text == undisturbed
        assert silence_s <= FAILOVER_SHARE_MAX * formed_s
