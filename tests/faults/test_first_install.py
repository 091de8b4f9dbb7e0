"""Real agents with `model.install`, and a stand-in hub that counts what is downloaded."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coeld.importing.sources.chunked_file import CHUNK_BYTES
from coeld.store.staging import unfinished
from coeld.store.store import Store
from lab.daemons.agents import DAEMON, running, serving
from lab.daemons.driver import free_ports
from lab.daemons.hub_server import Hub, running_hub
from lab.daemons.several_models import coeld, streaming
from lab.models.tiny_gguf import write_tiny_llama
from tests.fakes.agents import Device

pytestmark = pytest.mark.swarm
SOURCE = "hf:org/Tiny-GGUF"


@pytest.fixture
def hub(tiny_gguf: Path, tmp_path: Path, monkeypatch) -> Iterator[Hub]:
    with running_hub() as hub:
        hub.repositories["org/Tiny-GGUF"] = tiny_gguf.parent
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        yield hub


def swarm(folder: Path, count: int, *install: object) -> list[Device]:
    """Identical devices that have each other as neighbours."""
    ports = free_ports(count)
    return [
        Device(
            folder / f"d{number}",
            folder / f"d{number}" / "store",
            model={"install": [*map(str, install)]},
            memory={"budget_mb": 500},
            engine={"threads": 1},
            network={"mqtt_port": port},
            swarm={"neighbours": [f"127.0.0.1:{other}" for other in ports if other != port]},
        )
        for number, port in enumerate(ports)
    ]


def store_of(device: Device) -> Store:
    return Store(device.folder / "store")


def attempts(device: Device) -> int:
    return device.log.count("installing tiny from")


@pytest.mark.slow
def test_three_devices_that_boot_together_download_a_model_once(
    hub: Hub, tiny_gguf: Path, tmp_path: Path
) -> None:
    devices = swarm(tmp_path, 3, SOURCE)
    with running(*devices):
        for device in devices:
            device.wait(serving)
    assert sorted(map(attempts, devices)) == [0, 0, 1]
    assert hub.weight_bytes() == tiny_gguf.stat().st_size


@pytest.mark.slow
def test_a_removed_model_is_not_installed_again_even_by_a_new_device(
    hub: Hub, tiny_gguf: Path, tmp_path: Path
) -> None:
    first, second = swarm(tmp_path, 2, SOURCE)
    with running(first):
        first.wait(serving)
        with streaming(first, "/api/delete", {"model": "tiny"}, "DELETE") as removal:
            assert removal.status == 200
        first.wait(lambda _: not store_of(first).names())
    with running(first, second):
        second.wait(lambda _: "model.install is done with tiny" in second.log)
    assert (attempts(first), attempts(second)) == (1, 0)


@pytest.mark.slow
def test_a_lone_device_waits_for_its_file_and_then_answers(tiny_gguf: Path, tmp_path: Path) -> None:
    (device,) = swarm(tmp_path, 1, tmp_path / "tiny.gguf")
    asked = {"model": "tiny", "prompt": "One", "max_tokens": 2}
    with running(device, command=DAEMON):
        device.wait(lambda _: "cannot install tiny, trying again in 5 s" in device.log)
        status, refusal = device.request("POST", "/v1/completions", asked)
        assert (status, "install" in refusal["error"]["message"]) == (503, True)
        (tmp_path / "tiny.gguf").symlink_to(tiny_gguf)
        device.wait(serving)
        assert device.request("POST", "/v1/completions", asked)[0] == 200


@pytest.mark.slow
def test_the_next_device_takes_over_from_one_that_dies(hub: Hub, tmp_path: Path) -> None:
    hub.faults["tiny.gguf"] = "stall"
    devices = swarm(tmp_path, 2, SOURCE)
    with running(*devices):
        devices[0].wait(lambda _: hub.weight_bytes())
        lost, next_one = sorted(devices, key=attempts, reverse=True)
        assert f"being installed on {lost.folder.name}" in next_one.status()["engine"]["trouble"]
        lost.kill()
        hub.faults.clear()
        next_one.wait(serving)
        lost.start()
        lost.wait(lambda status: serving(status) and not unfinished(store_of(lost)))
    assert [*map(attempts, devices)] == [1, 1]


@pytest.mark.slow
def test_a_download_resumes_after_a_power_cut(hub: Hub, tmp_path: Path) -> None:
    (tmp_path / "large").mkdir()
    large = write_tiny_llama(tmp_path / "large" / "tiny.gguf")
    with large.open("ab") as file:
        file.write(b"x" * (4 * CHUNK_BYTES - file.tell()))  # zeros would count as a lost write
    hub.repositories["org/Tiny-GGUF"], hub.faults["tiny.gguf"] = large.parent, "stall"
    (device,) = swarm(tmp_path, 1, SOURCE)
    with running(device):
        device.wait(lambda _: unfinished(store_of(device)).get("tiny", 0) >= 2 * CHUNK_BYTES)
    hub.faults.clear()
    hub.sent.clear()
    with running(device):
        device.wait(serving)
    assert hub.weight_bytes() <= 3 * CHUNK_BYTES


@pytest.mark.slow
def test_of_two_downloads_one_stops_when_their_devices_join(hub: Hub, tmp_path: Path) -> None:
    hub.faults["tiny.gguf"] = "stall"
    sections = {"model": {"install": [SOURCE]}, "network": {"host": "localhost"}}
    devices = [Device(tmp_path / n, tmp_path / n / "store", **sections) for n in ("a", "b")]
    with running(*devices):
        for device in devices:
            device.wait(lambda _, device=device: attempts(device))
        code = devices[0].request("POST", "/invite", {})[1]["code"]
        devices[0].wait(lambda status: status["network"]["encrypted"])
        coeld("join", code, "--socket", devices[1].socket)
        for device in devices:
            device.wait(lambda status: len(status["node"]["members"]) == 2)

        def downloading() -> list[bool]:
            jobs = (d.request("GET", "/catalogue")[1]["installation"] for d in devices)
            return sorted(bool(job and job["running"]) for job in jobs)

        devices[0].wait(lambda _: downloading() == [False, True])
        assert len({device.status()["engine"]["trouble"] for device in devices}) == 1
