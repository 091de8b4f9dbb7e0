"""Real agents with fake engines on loopback: they find each other, agree, leave, and are missed."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.process import Agent
from coeld.host.places import places
from coeld.settings.config import load
from lab.daemons.agents import ROOT, running, serving
from lab.daemons.driver import free_ports, wait_settled
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.fakes.run_agent import FAKE_ENGINE
from tests.harness.fake_device import serving_device

pytestmark = pytest.mark.swarm

AGENT_RSS_BYTES_MAX = (60 + 11 * (sys.version_info >= (3, 14))) * 2**20
"""The same agent takes 11 MiB more on Python 3.14 than on 3.11, nearly all of it for imports."""


@pytest.fixture
def store(tmp_path: Path) -> Path:
    install(tmp_path / "store")
    return tmp_path / "store"


def three(tmp_path: Path, store: Path) -> list[Device]:
    """One seed, known to the other two, which do not know of each other."""
    (port,) = free_ports(1)
    seed = Device(tmp_path / "d0", store, network={"mqtt_port": port})
    neighbours = {"swarm": {"discovery": "off", "neighbours": [f"127.0.0.1:{port}"]}}
    return [seed, *(Device(tmp_path / f"d{i}", store, **neighbours) for i in (1, 2))]


def members(status: dict[str, Any], state: str = "alive") -> int:
    return sum(member["status"] == state for member in status["node"]["members"])


@pytest.fixture
def swarm(tmp_path: Path, store: Path) -> Iterator[list[Device]]:
    devices = three(tmp_path, store)
    with running(*devices):
        wait_settled(devices)
        yield devices


def test_three_agents_meet_through_one_seed_and_leave_cleanly(swarm: list[Device]) -> None:
    for device in swarm:
        status, answer = device.request("POST", "/v1/completions", {"prompt": "hello"})
        assert (status, answer["choices"][0]["text"]) == (200, "you said: hello ")
        status = device.status()
        asked = [m for m in status["node"]["members"] if m["asked_per_min"]["requests"] > 0]
        assert status["node"]["me"] in [member["node"] for member in asked]
        agent = status["agent"]
        assert agent["rss_bytes"] < AGENT_RSS_BYTES_MAX
    first, *others = swarm
    children = first.children()
    assert first.stop()[0] == 0
    assert "the engine" not in first.log  # it neither crashed nor had to be killed
    assert not any(child.is_running() for child in children)
    assert not first.socket.exists()
    left = {"agent.toml", "log.txt", "state"}
    assert {path.name for path in first.folder.iterdir()} == left
    for device in others:
        device.wait(lambda status: members(status, "left") == 1 and serving(status))
    assert others[0].stop(signal.SIGINT)[0] == 0
    assert "Traceback" not in first.log + others[0].log


@pytest.mark.parametrize("again", [signal.SIGTERM, signal.SIGINT])
def test_an_agent_that_is_told_twice_to_stop_waits_for_nobody(
    tmp_path: Path, store: Path, monkeypatch: pytest.MonkeyPatch, again: signal.Signals
) -> None:
    config = load(Device(tmp_path / "d", store).config)

    async def main() -> None:
        ready, parting = asyncio.Event(), asyncio.Event()

        async def stats(_: EngineClient, _slot: int | None = None) -> SimpleNamespace:
            parting.set()
            return SimpleNamespace(guest_kv_bytes=1)

        monkeypatch.setattr(EngineClient, "stats", stats)
        monkeypatch.setattr("coeld.agent.process.HAND_OVER_S", 60.0)
        monkeypatch.setattr("coeld.agent.process.notify", lambda _: ready.set())
        agent = Agent(config, places(config), (sys.executable, str(FAKE_ENGINE)))
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            group.create_task(agent.run())
            await ready.wait()
            os.kill(os.getpid(), signal.SIGTERM)
            await parting.wait()
            os.kill(os.getpid(), again)

    asyncio.run(main())


def test_coeld_runs_in_a_checkout_whose_kernels_nobody_has_built(tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    (checkout / "coeld").mkdir(parents=True)
    (checkout / "coeld/__init__.py").write_text("raise ImportError('the package of the checkout')")
    device = Device(tmp_path / "d", tmp_path / "store")
    try:
        device.start((str(Path(sys.executable).with_name("coeld")), "up", "--config"), checkout)
        device.wait(lambda status: status["engine"]["kernels"])
    finally:
        device.kill()


def test_a_killed_agent_is_missed_until_it_returns_and_a_killed_engine_is_replaced(
    swarm: list[Device],
) -> None:
    victim, *others = swarm
    victim.kill()
    for device in others:
        device.wait(lambda status: members(status) == 2 and serving(status))
    victim.start()  # over its own stale socket and lock
    wait_settled(swarm)
    assert victim.status()["node"]["incarnation"] == 2

    (engine,) = others[0].children()
    engine.kill()
    others[0].wait(lambda status: status["engine"]["restarts"] == 1 and serving(status))
    wait_settled(swarm)


def test_the_engine_ends_with_a_killed_agent(tmp_path: Path) -> None:
    with serving_device(tmp_path) as device:
        (engine,) = device.children()
        device.process.kill()
        psutil.wait_procs([engine], timeout=60)
        assert not engine.is_running()


def test_a_model_that_is_installed_later_is_opened(tmp_path: Path) -> None:
    device = Device(tmp_path / "d", tmp_path / "store")
    with running(device):
        status = device.wait(lambda status: "coeld model add" in status["engine"]["trouble"])
        assert status["node"]["model"] is None
        code, answer = device.request("POST", "/v1/completions", {"prompt": "hello"})
        assert (code, answer["error"]["code"]) == (503, "no_model")
        assert "No model is installed" in device.request("GET", "/health")[1]["error"]["message"]
        install(tmp_path / "store")
        assert "no_model" not in str(device.request("POST", "/v1/completions", {"prompt": "hi"}))
        device.wait(serving)


def test_a_damaged_model_is_explained_and_the_daemon_stays(tmp_path: Path) -> None:
    install(tmp_path / "store")
    manifest = tmp_path / "store" / "models" / "tiny.json"
    whole = manifest.read_text()
    manifest.write_text(whole[: len(whole) // 2])
    manifest.with_suffix(".json.spare").unlink()
    device = Device(tmp_path / "d", tmp_path / "store")
    with running(device):
        device.wait(lambda status: "damaged" in status["engine"]["trouble"])
        device.wait(lambda status: str(manifest) in status["verdict"]["summary"])
        code, answer = device.request("POST", "/v1/completions", {"prompt": "hello"})
        assert (code, "damaged" in answer["error"]["message"]) == (503, True)
        manifest.write_text(whole)
        device.wait(serving)


@pytest.fixture(scope="module")
def first_user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    mqtt, data, tcp = free_ports(3)
    sections = {"network": {"mqtt_port": mqtt, "data_port": data}, "api": {"tcp_port": tcp}}
    with serving_device(tmp_path_factory.mktemp("first"), **sections) as one:
        yield one


@pytest.mark.parametrize(
    "setting",
    [
        "device.state_dir",
        "network.mqtt_port",
        pytest.param("api.socket", marks=pytest.mark.slow),
        pytest.param("network.data_port", marks=pytest.mark.slow),
        pytest.param("api.tcp_port", marks=pytest.mark.slow),
    ],
)
def test_what_is_in_use_is_named_and_the_first_user_is_unharmed(
    tmp_path: Path, store: Path, first_user: Device, setting: str
) -> None:
    section, key = setting.split(".")
    taken = first_user.settings[section][key]
    second = Device(tmp_path / "second", store, **{section: {key: taken}}).start()
    assert second.process.wait(60) == 1
    *_, message = [line for line in second.log.splitlines() if line.startswith("coeld: ")]
    assert str(taken) in message
    assert "Traceback" not in second.log
    assert first_user.request("GET", "/healthz")[0] == 200


def test_a_socket_path_that_is_too_long_is_a_start_error(tmp_path: Path, store: Path) -> None:
    device = Device(tmp_path / "d", store, api={"socket": f"/tmp/{'x' * 110}/s"}).start()
    assert device.process.wait(60) == 1
    assert "107" in device.log


def test_a_socket_that_systemd_opened_is_used(tmp_path: Path, store: Path) -> None:
    device = Device(tmp_path / "d", store)
    device.socket = elsewhere = tmp_path / "systemd.sock"
    command = f"LISTEN_PID=$$ LISTEN_FDS=1 exec {sys.executable} -m tests.fakes.run_agent"
    with socket.socket(socket.AF_UNIX) as listening, (device.folder / "log.txt").open("ab") as log:
        listening.bind(str(device.socket))
        listening.listen()
        device.process = subprocess.Popen(
            ["bash", "-c", f"exec 3<&{listening.fileno()}; {command} {device.config}"],
            pass_fds=[listening.fileno()],
            cwd=ROOT,
            stderr=log,
        )
    status = device.wait(serving)
    assert status["agent"]["socket"] == str(elsewhere)
    assert device.stop()[0] == 0
    assert elsewhere.exists()  # it is systemd's to remove
