"""Real daemons of the baseline and of today's source share a swarm and a model."""

import json
import math
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from coeld.store.encoders import Encoders
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.agents import ROOT, alive
from lab.daemons.driver import MODEL
from lab.daemons.group import SLOWDOWN, Chat
from lab.models.importing import linked
from lab.models.tiny_gguf import write_tiny_llama
from lab.waiting import until
from tests.harness.mixed_releases import FUTURE_MODEL, ReleaseDevice, baseline, with_future_format

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.model]
PROMPT = "Tell me about the lighthouse. " * 10
TOKENS = 40
SLOWDOWNS = {"group": SLOWDOWN, "pipeline": 1 / SLOWDOWN}
"""All-reduces pay for devices that claim to be slow, and not for those that claim to be fast."""
NOT_FORWARDED = {"chat_template_kwargs": {"unused": 2**64}}
"""MessagePack cannot carry this integer, so the asked device coordinates the request itself."""
Devices = Sequence[ReleaseDevice]


@pytest.fixture(scope="module")
def store(real_store, tmp_path_factory) -> Store:
    """Return a store that has only SmolLM2."""
    store = linked(real_store, tmp_path_factory.mktemp("model") / "store")
    for shelf in store, Encoders(store):
        for name in {*shelf.names()} - {MODEL}:
            shelf.remove(name)
    return store


@contextmanager
def four_boards(folder: Path, store: Store, shape: str) -> Iterator[Devices]:
    """Run the baseline on four devices with their own disks. The model needs the memory of all, and
    three can serve it from their disks."""
    budgets_mb = [math.ceil(0.29 * store.manifest(MODEL).weights_bytes / 1e6)] * 4
    options = {"key": driver.new_key()}
    with driver.configured(folder, budgets_mb, store, ReleaseDevice, **options) as devices:
        for device in devices:
            device.release = baseline()
            linked(store, device.use_own_store())
            device.seem_slower(SLOWDOWNS[shape])
            device.set(swarm={"spans": shape == "pipeline"})
        driver.start(devices)
        yield devices


def ask(device: ReleaseDevice, **more) -> Chat:
    """The text includes the log probabilities, so equal texts have equal logits."""
    return Chat(device, PROMPT, TOKENS, temperature=0, logprobs=True, cache_prompt=False, **more)


def wait_until_all_serve(devices: Devices, shape: str = "") -> None:
    """Wait until each device has its share in memory, and all are ready."""

    def serves(status: dict) -> bool:
        routes, members = status["node"]["routes"], status["node"]["members"]
        in_memory = not any(each["offloading"] for each in members if each["status"] == "alive")
        has_shape = not shape or (len(routes["stages"]) == 1) == (shape == "group")
        is_ready = status["verdict"]["state"] == "ready"
        return len(routes["primary"]) == len(devices) and in_memory and has_shape and is_ready

    for device in devices:
        device.wait(serves)
    driver.drain(devices)


def check_agreement(devices: Devices) -> None:
    for device in devices:
        status = device.status()
        assert device.running_release() == device.release
        assert not any(status["bus"][key] for key in ("malformed", "ignored", "older", "newer"))
        assert not status["node"]["counters"].get("ignored_bids")
        assert not status["node"]["routes"]["narrow"]


def coordinator_of(chat: Chat, devices: Devices) -> ReleaseDevice:
    return next(each for each in devices if each.name == chat.finish().details["coordinator"])


@pytest.mark.parametrize("shape", ["group", "pipeline"])
def test_every_mix_gives_the_baselines_text_from_memory(store, tmp_path, shape: str) -> None:
    with four_boards(tmp_path, store, shape) as devices:
        wait_until_all_serve(devices, shape)
        expected = ask(devices[0]).finish().text
        for upgraded in devices[:3]:
            upgraded.switch_to(ROOT)
            wait_until_all_serve(devices, shape)
            chats = [ask(device).finish() for device in devices]
            for device in upgraded, devices[3]:
                chats.append(ask(device, **NOT_FORWARDED).finish())
                assert coordinator_of(chats[-1], devices) is device
            for chat in chats:
                assert (chat.text, len(chat.details["devices"])) == (expected, len(devices))
            assert not any(device.status()["weights"]["fetched_bytes"] for device in devices)
            check_agreement(devices)


@pytest.mark.parametrize("shape", ["group", "pipeline"])
@pytest.mark.parametrize("victim_is_older", [True, False], ids=["older", "newer"])
def test_an_answer_outlives_a_coordinator_of_the_other_release(
    store, tmp_path, shape: str, victim_is_older: bool
) -> None:
    with four_boards(tmp_path, store, shape) as devices:
        wait_until_all_serve(devices, shape)
        expected = (first := ask(devices[0])).finish().text
        victim = coordinator_of(first, devices)
        others = [each for each in devices if each is not victim]
        for device in others if victim_is_older else [victim]:
            device.switch_to(ROOT)
            wait_until_all_serve(devices, shape)

        for device in devices:
            device.fault("slow")
        chats = [ask(device) for device in others]
        for chat in chats:
            chat.until(3)
        victim.kill()
        for device in devices:
            device.fault("slow", False)
        for chat in chats:
            assert chat.finish().text == expected
            assert chat.details["stalls"]
            assert coordinator_of(chat, devices).release != victim.release

        victim.start()
        wait_until_all_serve(devices, shape)
        assert ask(victim).finish().text == expected
        check_agreement(devices)


def test_a_member_that_slept_through_the_upgrade_serves_again(store, tmp_path) -> None:
    with four_boards(tmp_path, store, "pipeline") as devices:
        wait_until_all_serve(devices)
        *awake, sleeper = devices
        expected = ask(sleeper).finish().text
        processes = [sleeper.process, *sleeper.children(with_workers=True)]
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        try:
            for device in awake:
                device.wait(lambda status: alive(status) == len(awake))
                device.switch_to(ROOT)
                driver.wait_settled(awake)
            assert ask(awake[0]).finish().text == expected
        finally:
            for process in processes:
                process.send_signal(signal.SIGCONT)
        woke_s = sleeper.now()
        wait_until_all_serve(devices)
        print(f"All four serve {sleeper.now() - woke_s:.1f} s after it woke.")
        assert ask(sleeper).finish().text == expected
        check_agreement(devices)


@pytest.mark.parametrize("owner_is_older", [True, False], ids=["older", "newer"])
def test_joining_keys_and_removal_work_from_either_release(store, tmp_path, owner_is_older) -> None:
    """The owner uses the first device. The second has the other release, and an empty disk."""
    own, other = (baseline(), ROOT) if owner_is_older else (ROOT, baseline())
    budgets_mb = [math.ceil(0.6 * store.manifest(MODEL).weights_bytes / 1e6)] * 3
    options = {"settings": {"network": {"host": "localhost"}}}
    with driver.configured(tmp_path, budgets_mb, store, ReleaseDevice, **options) as devices:
        first, second, third = devices
        first.release, second.release, third.release = own, other, other
        linked(store, first.use_own_store())
        driver.start([first])
        expected = ask(first).finish().text

        address = f"127.0.0.1:{first.settings['network']['mqtt_port']}"
        code = json.loads(first.coeld("invite", "--json"))["code"]
        second.use_own_store()
        second.coeld("join", code, "--at", address)
        (token := tmp_path / "token").write_text(first.coeld("invite", "--token"))
        third.use_own_store()
        third.set(swarm={"token_file": token})
        driver.start(devices)
        driver.drain(devices)
        assert [ask(device).finish().text for device in devices] == [expected] * 3
        check_agreement(devices)

        first.coeld("key", "add", "laptop")
        second.coeld("model", "cp", MODEL, "house")
        until(lambda: "laptop" in second.coeld("key", "list"))
        until(lambda: "house" in str(first.request("GET", "/v1/models")))
        second.coeld("key", "remove", "laptop")
        until(lambda: "laptop" not in first.coeld("key", "list"))

        removal = json.loads(first.coeld("remove", third.name, "--json"))
        assert (removal["renewed"], removal["missed"]) == ([second.name], [])
        third.wait(lambda status: "was removed" in status["verdict"]["summary"])
        wait_until_all_serve(remaining := [first, second])
        assert [ask(device).finish().text for device in remaining] == [expected] * 2


def test_an_older_member_stays_healthy_beside_a_model_that_it_cannot_read(store, tmp_path) -> None:
    next_release, options = with_future_format(tmp_path / "next"), {"key": driver.new_key()}
    with driver.configured(tmp_path, [300] * 3, store, ReleaseDevice, **options) as devices:
        *newer, older = devices
        for device in devices:
            device.release = baseline() if device is older else next_release
            linked(store, device.use_own_store())
        driver.start(devices)
        expected, node = ask(older).finish().text, older.status()["node"]["me"]
        file = write_tiny_llama(tmp_path / "future.gguf", layers=3)
        newer[0].coeld("model", "add", file, "--name", FUTURE_MODEL)

        for device in newer:
            verdict = device.wait(lambda s: "takes no share" in s["verdict"]["summary"])["verdict"]
            assert verdict["state"] == "ready"
            assert older.name in verdict["summary"]
            assert FUTURE_MODEL in verdict["summary"]
            answer = Chat(device, "Hi", 4, model=FUTURE_MODEL).finish()
            assert older.name not in answer.details["devices"]
        until(lambda: f"stays without {FUTURE_MODEL}" in older.log)
        status = older.status()
        assert (status["verdict"]["state"], status["engine"]["restarts"]) == ("ready", 0)
        assert node in status["node"]["owners"]
        assert [ask(device).finish().text for device in devices] == [expected] * 3
        assert "Traceback" not in older.log
