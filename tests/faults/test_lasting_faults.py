"""Real daemons meet faults that last, and disks that stall."""

import json
import os
import signal
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from random import Random

import pytest

from lab.daemons import driver
from lab.daemons.card import NoCard, card
from lab.daemons.group import Chat, roles
from lab.sizes import sized
from lab.waiting import until
from tests.harness.groups import running, taken, tiny_store, wait_until_all_name

pytestmark = pytest.mark.swarm


@pytest.fixture
def group(tmp_path):
    with running(tiny_store(tmp_path), tmp_path, "tiny", 3, 0.8) as devices:
        yield roles(devices)


def shown(device, command: str) -> str:
    argv = driver.COELD, command, "--config", device.config
    return " ".join(subprocess.run(argv, capture_output=True, text=True).stdout.split())


def restarts(devices) -> list[int]:
    return [device.status()["engine"]["restarts"] for device in devices]


def blamed(devices, *conditions: str) -> set[str]:
    names = {device.status()["node"]["me"]: device.name for device in devices}
    rows = map(json.loads, taken(devices, "found"))
    return {names.get(node, node) for _at, node, found, _why in rows if found in conditions}


@pytest.mark.slow
def test_a_spinning_coordinator_is_replaced_and_then_named_for_dying(group) -> None:
    faulty, entry, third = group
    expected = Chat(entry, "A story", 60).finish().text
    faulty.fault("slow")
    chat = Chat(entry, "A story", 60).until(3)
    faulty.fault("spin")
    wait_until_all_name(group, faulty, "no progress")
    assert chat.finish().text == expected
    assert restarts(group) == [0, 0, 0]

    faulty.fault("die")
    faulty.fault("spin", False)
    wait_until_all_name(group, faulty, "keeps dying")
    chat = Chat(entry, "A story", 60).finish()
    assert (chat.text, faulty.name in chat.details["devices"]) == (expected, False)
    assert restarts([entry, third]) == [0, 0]
    assert f"{faulty.name} failing" in shown(entry, "status")
    assert "memory ran out, end other programs" in shown(faulty, "doctor")

    faulty.fault("die", False)
    faulty.stop()
    roles(group)
    assert "has passed its test" in faulty.log


@pytest.mark.slow
@pytest.mark.parametrize("fault", sized(["hang"], ["spin", "hang"]))
def test_a_hung_engine_is_killed_and_the_log_says_why(group, fault: str) -> None:
    faulty, entry, _third = group
    faulty.fault(fault)
    Chat(entry, "A story", 10).finish()
    until(lambda: "coeld kills its engine, because it has made no progress" in faulty.log)
    until(lambda: "engine_faults.py" in faulty.log, "no traceback shows where it hangs")
    faulty.fault(fault, False)
    roles(group)
    assert restarts(group) == [1, 0, 0]


@pytest.mark.slow
def test_a_rank_that_always_miscomputes_restarts_one_long_prompt_once(group) -> None:
    coordinator, entry, faulty = group
    for device in group:
        device.fault("board")
    faulty.fault("wrong")
    for first_token, starts in (5, 2), (6, 1):
        Chat(entry, [first_token + n % 190 for n in range(3000)], 4, 600).finish()
        assert coordinator.take_lines("passes").count("0") <= starts + 2  # two are tests
    wait_until_all_name(group, faulty, "keep being computed")
    assert restarts(group) == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3], ids=["one", "all"])
@pytest.mark.timing
def test_engines_that_are_stopped_for_40_s_are_not_killed(group, count: int) -> None:
    entry = group[1]
    expected = Chat(entry, "A story", 100).finish().text
    pids = [device.status()["engine"]["pid"] for device in group[:count]]
    group[0].fault("slow")
    chat = Chat(entry, "A story", 100).until(3)
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    entry.sleep(40)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    assert chat.finish().text == expected
    roles(group)
    assert restarts(group) == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3], ids=["one", "all"])
def test_a_replica_is_blamed_for_a_nan_only_if_another_succeeds(tmp_path, count: int) -> None:
    with running(tiny_store(tmp_path), tmp_path, "tiny", 3, 3.0) as devices:
        for device in devices:
            (device.state / "calibration.json").write_bytes(driver.calibration(1))
            device.start()
        driver.drain(devices)
        asked = driver.coordinator_of(devices[0], devices)
        for device in [asked] if count == 1 else devices:
            device.fault("nan")
        chat = Chat(devices[0], "Hi", 8)
        chat.join()
        assert (chat.error is None) == (count == 1), chat.error
        assert blamed(devices, "wrong", "failed") == ({asked.name} if count == 1 else set())


@contextmanager
def stalling(cards, seed: int):
    """Each card stalls for 5 to 20 s, about every half minute, and then has nothing cached."""
    done = threading.Event()

    def stall(one, rng: Random) -> None:
        while not done.wait(rng.uniform(5, 40)):
            one.evict()
            with one.stalled():
                done.wait(rng.uniform(5, 20))

    threads = [
        threading.Thread(target=stall, args=(one, Random(f"{seed} {at}")))
        for at, one in enumerate(cards)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        done.set()
        for thread in threads:
            thread.join()


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.full
def test_granite_outlives_stalling_cards_a_wrong_board_and_a_kill(granite_store, tmp_path) -> None:
    prompt = " ".join(f"Ship {n} left the harbour on day {n * 7 % 365}." for n in range(215))
    with ExitStack() as stack:
        try:
            cards = [stack.enter_context(card(tmp_path / f"card{n}", 8000)) for n in range(4)]
        except NoCard as why:
            pytest.skip(str(why))
        devices = stack.enter_context(running(granite_store, tmp_path, driver.GRANITE, 4, 0.6))
        for one, device in zip(cards, devices, strict=True):
            one.hold(device)
        coordinator, entry, wrong, killed = roles(devices)
        undisturbed = Chat(entry, prompt, 200, 900, cache_prompt=False).finish()
        assert undisturbed.usage["prompt_tokens"] >= 3000

        with stalling(cards, seed=1):
            wrong.fault("wrong")
            chat = Chat(entry, prompt, 200, 900).until(20)
            killed.kill()
            assert chat.finish().text == undisturbed.text
        wait_until_all_name([coordinator, entry], wrong, "Wrong results")
        until(lambda: f"{killed.name} away" in shown(entry, "status"))
        status = shown(entry, "status")
        assert f"{wrong.name} failing" in status
        assert all(f"{each.name} active" in status for each in (coordinator, entry)), status
        assert restarts([coordinator, entry, wrong]) == [0, 0, 0]
