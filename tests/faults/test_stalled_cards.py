"""Real daemons keep their state and their store on cards that stall."""

import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coeld.agent.api.server.keys import Keys
from coeld.agent.joining.state import REQUEST_S
from coeld.agent.shared_state.replica import Replica
from coeld.trust import swarm_key
from lab.daemons import driver
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.group import Chat, roles
from lab.waiting import until
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness import groups

pytestmark = [pytest.mark.swarm, pytest.mark.timing]
SHORT_STALL_S = REQUEST_S + 2
"""This is longer than gossip's silence and suspicion together, and than a call to a member."""
LONG_STALL_S = 20.0
SAVING_AT_ONCE = """
from coeld.agent.joining import roster
from coeld.ui.cli import main
roster.WRITE_PAUSE_S = 0
raise SystemExit(main())
"""
"""Saves the list of members when one is lost, as every device does after ten minutes."""


def pair(folder: Path) -> list[Device]:
    """Return two members of an encrypted swarm, with fake engines."""
    key, ports, devices = driver.new_key(), driver.free_ports(2), []
    for name, port in zip("ab", ports, strict=True):
        install(store := folder / name / "store")
        network = {"mqtt_port": port, "host": "localhost"}
        swarm = {"neighbours": [f"127.0.0.1:{ports[0]}"]}
        devices.append(device := Device(folder / name, store, network=network, swarm=swarm))
        device.state.mkdir(mode=0o700)
        swarm_key.write(device.state, key)
    return devices


def alive(device: Daemon) -> set[str]:
    status = device.status()
    assert status, f"{device.name} does not answer"
    return {each["name"] for each in status["node"]["members"] if each["status"] == "alive"}


def wait_until_united(devices: Sequence[Daemon]) -> None:
    for device in devices:
        device.wait(lambda status: serving(status) and status["network"]["members"])
        until(lambda device=device: len(alive(device)) == len(devices))


def watch(devices: Sequence[Daemon], stall_s: float) -> None:
    """For that long, each answers /status and /v1/models, and gets the heartbeats of all."""
    end_s = time.monotonic() + stall_s
    while time.monotonic() < end_s:
        for device in devices:
            assert alive(device) >= {each.name for each in devices}, device.log
            assert device.request("GET", "/v1/models")[0] == 200
        time.sleep(0.25)


def saved_keys(device: Daemon) -> list[str]:
    return Keys(Replica(device.state), share=None).names


@pytest.mark.parametrize(("direction", "command"), [("read", "cat"), ("write", "sync")])
def test_the_card_holds_a_process_until_its_stall_ends(slow, direction, command) -> None:
    (path := slow.root / "file").write_text("data")
    if direction == "read":
        slow.evict()
    with slow.stalled(direction):
        process = subprocess.Popen([*slow.prefix, command, path], stdout=subprocess.DEVNULL)
        until(slow.waiting_threads)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
    assert process.wait(30) == 0


@pytest.mark.slow
def test_a_new_key_is_shown_only_once_it_is_saved_and_heartbeats_go_on(slow, tmp_path) -> None:
    a, _b = devices = pair(tmp_path)
    slow.hold(a)
    with running(*devices), ThreadPoolExecutor() as pool:
        wait_until_united(devices)
        with slow.stalled("write"):
            adding = pool.submit(a.request, "POST", "/keys", {"add": "phone"})
            until(slow.waiting_threads)
            watch(devices, SHORT_STALL_S)
            assert not adding.done()
            assert [each.request("GET", "/keys")[1]["names"] for each in devices] == [[], []]
        assert adding.result()[0] == 200
        assert [*map(saved_keys, devices)] == [["phone"], ["phone"]]


@pytest.mark.slow
def test_a_member_whose_card_stalls_refuses_a_revoked_key_at_once_and_is_waited_for(
    slow, tmp_path
) -> None:
    a, b = devices = pair(tmp_path)
    slow.hold(b)
    with running(*devices), ThreadPoolExecutor() as pool:
        wait_until_united(devices)
        a.request("POST", "/keys", {"add": "phone"})
        assert saved_keys(b) == ["phone"]
        with slow.stalled("write"):
            removing = pool.submit(a.request, "POST", "/keys", {"remove": "phone"})
            until(lambda: not b.request("GET", "/keys")[1]["names"])
            watch(devices, LONG_STALL_S)
            assert not removing.done()
        assert removing.result() == (200, {})
        assert saved_keys(b) == []


@pytest.mark.slow
def test_heartbeats_and_answers_go_on_while_the_stores_files_cannot_be_read(slow, tmp_path) -> None:
    a, _b = devices = pair(tmp_path)
    slow.hold(a)
    with running(*devices):
        wait_until_united(devices)
        with slow.stalled("read"):
            until(lambda: slow.evict() or slow.waiting_threads())
            watch(devices, LONG_STALL_S)
            assert [*driver.stream(a.socket, "Hi", 4, model="tiny")]
            assert slow.waiting_threads()


@pytest.mark.slow
def test_a_device_waits_for_weights_that_only_a_stalled_card_has(slow, tmp_path) -> None:
    a, b = devices = pair(tmp_path)
    slow.hold(a)
    b.set(device={"store_dir": tmp_path / "empty"})
    with running(a):
        a.wait(serving)
        slow.evict("blobs")
        with slow.stalled("read"), running(b):
            until(slow.waiting_threads)
            watch(devices, 2 * LONG_STALL_S)
            assert "stays without" not in b.log
            slow.limit("read", 0)
            b.wait(lambda status: serving(status) and not status["engine"]["load_trouble"])


@pytest.mark.slow
def test_a_kill_while_the_other_cards_stall_costs_no_healthy_board(slow, tmp_path) -> None:
    with groups.running(groups.tiny_store(tmp_path), tmp_path, "tiny", 4, 0.45) as devices:
        for device in devices:
            device.program = sys.executable, "-c", SAVING_AT_ONCE
            slow.hold(device)
        *survivors, victim = roles(devices)
        entry = survivors[1]
        expected = Chat(entry, "Story", 200).finish().text
        for device in devices:
            device.fault("slow")
        chat = Chat(entry, "Story", 200).until(10)
        with slow.stalled():
            victim.kill()
            watch(survivors, LONG_STALL_S)
            assert slow.waiting_threads()
            assert all(victim.name not in alive(each) for each in survivors)
            assert chat.finish().text == expected
        assert [each.status()["engine"]["restarts"] for each in survivors] == [0, 0, 0]
