"""Real agents take over an earlier release's swarm, and share API keys and deletions in it.

`tests/samples/swarm-1` was written by commit 16011ae2 for two of three members, and is never
regenerated. Its keys protect nothing, and its identities are bound to no machine.
"""

import json
import shutil
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from coeld.settings.config import load
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons.agents import alive, running, serving
from lab.daemons.driver import free_ports
from lab.daemons.several_models import streaming
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

pytestmark = pytest.mark.swarm
SAMPLE = Path(__file__).parents[1] / "samples/swarm-1"
OLD_KEY = "coeld-XevTFSas_R4uheANUlf0Met_t0I4bXrrrv3pOi5UjXQ"


def upgraded(folder: Path) -> list[Device]:
    ports, devices = free_ports(4), []
    for name, port, api_port in zip(("attic", "kitchen"), ports[:2], ports[2:], strict=True):
        install(store := folder / name / "store")
        shutil.copytree(SAMPLE / name, folder / name / "state")
        network = {"mqtt_port": port, "host": "localhost"}
        swarm = {"neighbours": [f"127.0.0.1:{each}" for each in ports[:2]]}
        devices.append(
            Device(folder / name, store, network=network, swarm=swarm, api={"tcp_port": api_port})
        )
    shutil.copy(SAMPLE / "aliases.json", folder / "attic/store")
    return devices


def accepts(device: Device, key: str) -> bool:
    return ask(device, key)[0] == 200


def ask(device: Device, key: str) -> tuple[int, str]:
    headers = {"Authorization": f"Bearer {key}", "X-Forwarded-For": "192.0.2.7"}
    with closing(HTTPConnection("127.0.0.1", load(device.config).api.tcp_port)) as connection:
        connection.request("GET", "/v1/models", headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_an_upgraded_swarm_keeps_its_state_and_shares_only_new_keys(tmp_path: Path) -> None:
    attic, kitchen = devices = upgraded(tmp_path)
    with running(*devices):
        attic.wait(lambda status: alive(status) == 2 and serving(status))
        status = kitchen.wait(lambda s: [m["aliases"] for m in s["models"]] == [["gpt-4o"]])
        assert {member["name"] for member in status["network"]["members"]} == {"attic", "garage"}
        key = attic.request("POST", "/keys", {"add": "new"})[1]["key"]
        assert [accepts(d, k) for k in (key, OLD_KEY) for d in devices] == [True, True, True, False]
    for name in ("attic/swarm.json", "attic/keys.json", "kitchen/swarm.json"):
        before = json.loads((SAMPLE / name).read_text())
        after = json.loads((tmp_path / name.replace("/", "/state/")).read_text())
        assert before.items() <= after.items(), "the earlier release can still use it"


@pytest.mark.slow
def test_a_member_that_was_away_catches_up(tmp_path: Path) -> None:
    attic, kitchen = devices = upgraded(tmp_path)
    stores = [Store(device.folder / "store") for device in devices]
    with running(*devices):
        for device in devices:
            device.wait(lambda status: alive(status) == 2 and serving(status))
        key = attic.request("POST", "/keys", {"add": "new"})[1]["key"]
        kitchen.kill()
        assert "kitchen" in attic.request("POST", "/keys", {"remove": "new"})[1]["missed"]
        for name in ("gpt-4o", "tiny"):
            with streaming(attic, "/api/delete", {"model": name}, "DELETE") as answer:
                assert answer.status == 200
        attic.kill()
        for device in devices:
            device.start()
        for device in devices:
            device.wait(lambda s: alive(s) == 2 and not any(store.names() for store in stores))
        assert (accepts(kitchen, key), kitchen.status()["models"]) == (False, [])

        install(stores[0].root)
        assert kitchen.wait(serving)["models"][0]["aliases"] == []


@pytest.mark.slow
def test_both_sides_name_a_lockout_until_the_member_has_joined_again(
    tmp_path: Path, capsys
) -> None:
    attic, kitchen = upgraded(tmp_path)

    def coeld(device: Device, command: str) -> str:
        assert main([*command.split(), "--config", str(device.config)]) == 0
        return capsys.readouterr().out

    with running(attic):
        attic.wait(serving)
        key = coeld(attic, "key add app").strip()
        coeld(attic, "key add me --owner")
        assert "can invite devices: me." in coeld(attic, "remove garage --gone --yes")
        attic.wait(lambda status: "kitchen is locked out" in status["verdict"]["summary"])
        with running(kitchen):
            kitchen.wait(lambda status: "was removed" in status["verdict"]["summary"])
            assert [d.request("GET", "/healthz")[0] for d in (attic, kitchen)] == [200, 503]
            code, text = ask(kitchen, key)
            assert (code, "was removed from its swarm" in text) == (401, True)

            invitation = json.loads(coeld(attic, "invite --json"))["code"]
            address = f"127.0.0.1:{load(attic.config).network.mqtt_port}"
            coeld(kitchen, "leave")
            assert "may copy: tiny." in coeld(kitchen, f"join {invitation} --at {address}")
            attic.wait(lambda status: status["verdict"]["state"] == "ready")
            kitchen.wait(lambda status: alive(status) == 2 and accepts(kitchen, key))
            assert kitchen.request("GET", "/healthz")[0] == 200
            assert "(only on attic)" in coeld(kitchen, "key ls")
            coeld(kitchen, "key rm app")
            assert not accepts(attic, key)


@pytest.mark.slow
def test_a_swarm_without_a_key_shares_its_aliases(tmp_path: Path) -> None:
    _, kitchen = devices = upgraded(tmp_path)
    for device in devices:
        shutil.rmtree(device.folder / "state")
    with running(*devices):
        status = kitchen.wait(lambda s: [m["aliases"] for m in s["models"]] == [["gpt-4o"]])
        assert not status["network"]["encrypted"]
