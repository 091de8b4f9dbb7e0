"""Real daemons: `coeld bench --swarm --report` measures each part, or says why it cannot."""

import getpass
import json
import socket
import subprocess
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from coeld.host.daemon_client import post_json
from lab.daemons import driver
from lab.daemons.driver import GRANITE, Device
from lab.waiting import until
from tests.harness.mixed_releases import ReleaseDevice, baseline

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
SHORT = "--gen-tokens", "4", "--repeats", "1"
SECRET_PROMPT = "Where did Ottilie hide the spare key?"


def report_of(device: Device, prompt_tokens: int = 80) -> tuple[str, dict[str, Any]]:
    """Return the Markdown as one line, and the JSON."""
    path = device.folder / "report.md"
    command = [driver.COELD, "bench", "--swarm", "--report", path, "--config", device.config]
    command += [*SHORT, "--prompt-tokens", str(prompt_tokens)]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert printed == path.read_text()
    return " ".join(printed.split()), json.loads(path.with_suffix(".json").read_text())


def assert_blames_nobody(devices: Sequence[Device], epoch: int) -> None:
    for status in (device.wait() for device in devices):
        assert (status["health"], status["engine"]["restarts"]) == ([], 0)
        assert status["node"]["routes"]["epoch"] == epoch
        assert not any(each["failures"] for each in status["engine"]["stats"]["peers"].values())
        assert not any(each["relapses"] or each["suspicions"] for each in status["node"]["members"])


def epoch_when_quiet(devices: Sequence[Device]) -> int:
    driver.start(devices)
    driver.drain(devices)
    return devices[0].wait()["node"]["routes"]["epoch"]


def test_granite_on_three_devices_has_every_part_and_identifies_nobody(
    granite_store, tmp_path: Path
) -> None:
    budgets, key = [driver.budget_mb(3, GRANITE)] * 3, driver.new_key()
    with driver.configured(tmp_path, budgets, model=GRANITE, key=key) as devices:
        epoch, first = epoch_when_quiet(devices), devices[0]
        api_key = post_json(first.socket, "/keys", {"add": "ottilies-phone"})["key"]
        [*driver.stream(first.socket, SECRET_PROMPT, 2, model=GRANITE)]
        text, report = report_of(first, 256)
        assert_blames_nobody(devices, epoch)
        members = first.wait()["node"]["members"]

    exact, pruned, drill = report["traffic"], report["pruned"], report["drill"]
    assert 0 < pruned["quality"]["kl"] < 2 * pruned["kl_budget"]
    assert pruned["quality"]["tokens_scored"] == 3 * 64
    assert pruned["expert_rows_saved"] > 0.05
    assert 0 < pruned["traffic"]["activation_bytes"] <= exact["activation_bytes"]
    assert exact["total_bytes"] == exact["activation_bytes"] + exact["kv_copy_bytes"]
    assert report["source_bytes"] == pytest.approx(2.67e9, rel=0.01)
    assert sum(each["share"] for each in report["devices"]) == pytest.approx(1, abs=0.01)
    assert all(0 < each["weights_bytes"] <= each["budget_bytes"] for each in report["devices"])
    assert all(each["resident_bytes"] and each["hardware"] for each in report["devices"])
    assert min(report["swarm"]["predicted_decode"], report["alone"]["predicted_decode"]) > 0
    assert (drill["is_same_text"], drill["was_coordinator"]) == (True, False)
    assert drill["pause_s"] > 0
    assert "The text stayed the same" in text

    private = [each[name] for each in members for name in ("name", "node", "host")]
    private += [api_key, "Ottilie", "ottilie", "127.0.0.1", str(tmp_path), str(granite_store.root)]
    private += [name for name in (socket.gethostname(), getpass.getuser()) if len(name) > 3]
    assert [word for word in private if word in text + json.dumps(report)] == []


def test_one_device_with_a_dense_model_says_what_it_lacks_and_serves_only_its_owner(
    real_store, tmp_path: Path
) -> None:
    (port,) = driver.free_ports(1)
    settings = {"api": {"tcp_port": port}, "engine": {"kl_budget": 0.02}}
    with driver.configured(tmp_path, [500], settings=settings, backend="onnxruntime") as (device,):
        driver.start([device])
        text, report = report_of(device)
        key = post_json(device.socket, "/keys", {"add": "phone", "owner": True})["key"]
        body = json.dumps({"prompt": [1], "tokens": 2})
        for method in "GET", "POST":
            for headers in {}, {"Authorization": f"Bearer {key}"}:
                with closing(HTTPConnection("127.0.0.1", port)) as connection:
                    connection.request(method, "/bench", body, headers)
                    assert connection.getresponse().status == 403
    assert report["alone"]["backend"] == report["settings"]["backend"] != "native"
    assert "With a KL budget of 0.02, nothing was pruned: the model has no routed experts" in text
    assert "could not be run: the swarm has only one device" in text


def test_a_member_that_answers_alone_is_replaced_by_another(real_store, tmp_path: Path) -> None:
    with driver.configured(tmp_path, [500, 500]) as devices:
        devices[1].seem_slower(20)
        epoch = epoch_when_quiet(devices)
        for device in devices:
            text, report = report_of(device)
            drill = report["drill"]
            assert (drill["is_same_text"], drill["was_coordinator"]) == (True, True)
            assert "which was the coordinator" in text
        assert_blames_nobody(devices, epoch)


def test_a_member_of_the_previous_release_lacks_its_figures(real_store, tmp_path: Path) -> None:
    with driver.configured(tmp_path, [driver.budget_mb(2)] * 2, kind=ReleaseDevice) as devices:
        new, old = devices
        old.release = baseline()
        driver.start(devices)
        until(lambda: len(new.wait()["node"]["routes"]["primary"]) == 2)
        text, report = report_of(new)
    assert [bool(each["hardware"]) for each in report["devices"]] == [True, False]
    assert "Figures are missing for device 2" in text
    assert "a member on an earlier release does not count what it sends" in text
    assert (
        report["drill"].get("is_same_text") or "earlier release" in report["drill"]["not_measured"]
    )
