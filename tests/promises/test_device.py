"""What programs ask of a running device keeps its form: routes, fields, errors, `/status`.

Two real devices share the real model, and the first one begins with the state directory of the
first version.
"""

import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.ui.swarm_report import alone
from lab.daemons import driver
from lab.daemons.driver import Device, UnixConnection
from lab.waiting import until
from tests.harness.json_keys import keys_of, missing

pytestmark = [pytest.mark.model, pytest.mark.swarm]
HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def devices(
    tmp_path_factory: pytest.TempPathFactory, real_store: Store
) -> Iterator[tuple[Device, Device]]:
    folder = tmp_path_factory.mktemp("devices")
    with driver.configured(folder, [driver.budget_mb(2)] * 2) as (first, second):
        shutil.copytree(HERE / "state", first.state, dirs_exist_ok=True)
        driver.start([first, second])
        yield first, second


def ask(device: Device, method: str, path: str, body: Any = None) -> tuple[int, set[str]]:
    """Status and keys of the answer, of all chunks together if it is streamed."""
    with contextlib.closing(UnixConnection(device.socket)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        text = response.read()
    if response.headers["content-type"].startswith("text/event-stream"):
        chunks = [line[6:] for line in text.split(b"\n\n") if line.startswith(b"data: {")]
        return response.status, set().union(*(keys_of(json.loads(chunk)) for chunk in chunks))
    return response.status, keys_of(json.loads(text))


def test_the_health_check_passes_only_where_a_daemon_answers(
    devices: tuple[Device, Device], tmp_path: Path
) -> None:
    assert main(["health", "--socket", str(devices[0].socket)]) == 0
    assert main(["health", "--socket", str(tmp_path / "nobody.sock")]) == 1


def test_status_counts_refusals_and_the_calls_to_each_peer(devices: tuple[Device, Device]) -> None:
    """The recording lacks these keys, because one of its devices holds the whole model."""
    counters = "calls", "failures", "late", "rtt_us_p50"
    promised = [f"engine.stats.peers.*.{name}: number" for name in counters]
    promised += [f"api.refused_{status}: number" for status in (400, 404)]
    for device in devices:
        for more in {}, {"temperature": 9}, {"model": "absent"}:
            ask(device, "POST", "/v1/completions", {"prompt": "Once", "max_tokens": 3} | more)

    def lacking() -> list[str]:
        return missing(promised, set().union(*(ask(each, "GET", "/status")[1] for each in devices)))

    until(lambda: not lacking(), lacking, poll_s=0.2)


def test_a_state_directory_of_the_first_version_is_who_it_was(
    devices: tuple[Device, Device],
) -> None:
    then = json.loads((HERE / "state/identity.json").read_text())
    node = (devices[0].status() or {})["node"]
    assert (node["me"], node["incarnation"]) == (then["node"], then["incarnation"] + 1)


def test_commands_that_ask_a_device_end_with_0(
    devices: tuple[Device, Device], capsys: pytest.CaptureFixture[str]
) -> None:
    for words in ("status", "status --json", "doctor", "ask hi --max-tokens 2 --stats"):
        assert main([*words.split(), "--socket", str(devices[0].socket)]) == 0, words
        assert capsys.readouterr().out


@pytest.mark.slow
def test_the_report_of_a_swarm_adds_up(
    devices: tuple[Device, Device],
) -> None:
    command = [driver.COELD, "bench", "--swarm", "--config", devices[0].folder / "agent.toml"]
    command += ["--prompt-tokens", "16", "--gen-tokens", "8", "--repeats", "1"]
    report = json.loads(subprocess.check_output([*command, "--json"]))
    swarm, routes = report["swarm"], devices[0].status()["node"]["routes"]
    token_ms = sum(value for key, value in swarm.items() if key.endswith("_ms"))
    assert token_ms == pytest.approx(1000 / swarm["decode_tokens_per_s"], rel=0.02)
    assert swarm["network_ms"] > 0
    assert report["ranks_by_stage"] == [len(stage["devices"]) for stage in routes["stages"]]
    assert report["alone"].pop("backend") == report["settings"]["backend"]
    assert all(value > 0 for value in report["alone"].values())


def test_a_device_that_cannot_hold_the_model_says_so_in_its_report(
    devices: tuple[Device, Device], capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    monkeypatch.setattr(alone, "default_budget_bytes", lambda _available: 1_000_000)
    words = ["bench", "--swarm", "--prompt-tokens", "4", "--gen-tokens", "2", "--repeats", "1"]
    assert main([*words, "--socket", str(devices[0].socket)]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "| device 1 alone | - |" in text
    assert "was not measured: the model does not fit its free memory" in text
