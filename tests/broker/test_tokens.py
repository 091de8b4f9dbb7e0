"""Join tokens with real agents and commands, by mDNS on loopback and by named neighbours."""

import io
import json
from pathlib import Path
from typing import Any

import psutil
import pytest

from coeld.trust import swarm_key
from coeld.trust.join_token import parse
from coeld.ui.cli import main
from lab.daemons.agents import alive, running, serving
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.multicast import MULTICAST

pytestmark = pytest.mark.swarm
LOCAL = {"host": "localhost"}


@pytest.fixture
def coeld(capsys: pytest.CaptureFixture[str]) -> Any:
    def run(device: Device, *words: str, status: int = 0) -> str:
        """Standard output, or the error if one is expected."""
        result, said = main([*words, "--config", str(device.config)]), capsys.readouterr()
        assert result == status, said
        return said.err if status else said.out

    return run


def test_without_a_daemon_a_token_is_for_a_new_swarm_or_the_stored_one(tmp_path, coeld) -> None:
    laptop = Device(tmp_path / "laptop", tmp_path / "store")
    state = laptop.folder / "state"
    token = parse(coeld(laptop, "invite", "--token"), "the output")
    assert (token.founds, token.expires_at - token.created_at) == (True, 24 * 3600)
    assert not state.exists()
    state.mkdir()
    swarm_key.write(state, swarm_key.SwarmKey("home", swarm_key.new_key()))
    assert parse(coeld(laptop, "invite", "--token", "--new-swarm"), "the output").founds
    token = parse(coeld(laptop, "invite", "--token", "--valid-for", "90m"), "the output")
    assert (token.founds, token.expires_at - token.created_at) == (False, 5400)
    assert swarm_key.read(state).tokens == (token.record,)
    for words in (["invite", "--token", "--valid-for", "1"], ["invite", "--new-swarm"], ["join"]):
        with pytest.raises(SystemExit, match="2"):
            main(words)


@pytest.mark.slow
@pytest.mark.parametrize("discovery", [pytest.param("mdns", marks=MULTICAST), "off"])
def test_identical_devices_form_one_swarm_and_keep_the_token_secret(
    tmp_path: Path, coeld: Any, discovery: str
) -> None:
    install(tmp_path / "store")
    token = coeld(Device(tmp_path / "laptop", tmp_path / "store"), "invite", "--token").strip()
    ports = free_ports(3)
    swarm = {"discovery": discovery, "token": token}
    if discovery == "off":
        swarm["neighbours"] = [f"localhost:{port}" for port in ports]
    devices = [
        Device(
            tmp_path / f"pi{n}",
            tmp_path / "store",
            swarm=swarm,
            network=LOCAL | {"mqtt_port": port},
        )
        for n, port in enumerate(ports)
    ]
    with running(*devices):
        for device in devices:
            # Daemons of one machine also find each other before they have a key.
            device.wait(lambda status: status["network"]["encrypted"])
            status = device.wait(lambda status: alive(status) == 3 and serving(status))
            assert status["node"]["incarnation"] == 2
            processes = [psutil.Process(device.process.pid), *device.children()]
            shown = json.dumps([status, device.log, [each.cmdline() for each in processes]])
            assert token[12:40] not in shown
        assert "All join tokens are revoked" in coeld(devices[0], "remove", "pi2")
        assert devices[2].stop()[0] == 0
        (devices[2].folder / "state").rename(devices[2].folder / "wiped")
        status = devices[2].start().wait(lambda status: "revoked" in status["network"]["advice"])
        assert not status["network"]["encrypted"]


@pytest.mark.slow
def test_a_running_device_makes_lists_and_revokes_tokens(tmp_path, coeld, monkeypatch) -> None:
    install(tmp_path / "store")
    first, second, third = (
        Device(tmp_path / name, tmp_path / "store", network=LOCAL) for name in "abc"
    )
    with running(first, second):
        for device in (first, second):
            device.wait(serving)
        made = json.loads(coeld(first, "invite", "--token", "--json"))
        (tmp_path / "token").write_text(made["token"])
        assert made["token"] not in coeld(second, "join", made["token"], status=1)
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(made["token"].encode())))
        coeld(second, "join", "--token-file", "-")
        second.wait(lambda status: {m["name"] for m in status["node"]["members"]} == {"a", "b"})
        assert f"{made['id']}  valid" in coeld(second, "invite", "--list")
        assert "Not reached" not in coeld(second, "invite", "--revoke", made["id"])
        assert f"{made['id']}  revoked" in coeld(first, "invite", "--list")
        assert "revoked" in coeld(third, "join", "--token-file", f"{tmp_path}/token", status=1)
