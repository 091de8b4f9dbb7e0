"""scripts/deploy takes over a swarm that was installed by hand, from the last release without it.

The tests follow each other.
"""

import shutil
from collections.abc import Iterator

import pytest

from coeld.store.store import Store
from lab.daemons.driver import MODEL
from lab.installing.lan import Lan, lan
from lab.installing.machine import impossible
from tests.harness.deployed import (
    CRASHING_ENGINE,
    SETTINGS,
    Client,
    ask,
    asking,
    install_model,
    release,
    versions,
)
from tests.harness.releases import BASELINE, wheel_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(impossible()), reason=impossible())]
OLD_COMMIT = "16011ae2"
OLD_INSTALL = f"""
python3 -m venv ~/.coeld && ~/.coeld/bin/pip install /coeld-0.1.0-*.whl
echo '{SETTINGS}' | sudo install -D -m 644 /dev/stdin /etc/coeld/agent.toml
sudo ~/.coeld/bin/coeld service install
"""


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory, real_store: Store) -> Iterator[Lan]:
    wheel = wheel_of(OLD_COMMIT)
    # That release has no lock file, and the baseline's pins are within its ranges.
    with lan(tmp_path_factory.mktemp("lan"), 2, release=wheel_of(BASELINE)) as network:
        first, second = network.boards
        for board in network.boards:
            shutil.copy(wheel, board.root)
            board.type(f"sudo apt-get install -y --no-install-recommends python3-venv{OLD_INSTALL}")
        second.type(f"echo {first.type('coeld invite --token 2>&-')} | coeld join --token-file -")
        install_model(network, real_store, MODEL)
        yield network


@pytest.fixture(scope="module")
def client(network: Lan) -> Iterator[Client]:
    with asking(network, network.boards[0].type("coeld key add old 2>&-"), "pi1.local") as client:
        yield client


def test_a_broken_upgrade_goes_back_to_the_old_installation(network: Lan, client: Client) -> None:
    with client.survives("broken upgrade"):
        said = network.deploy(release(network, "1", CRASHING_ENGINE), fails=True)
    assert "coeld has crashed" in said
    assert "All run their previous version again" in said
    assert versions(network) == {"0.1.0"}
    assert network.boards[0].type("coeld --version") == "coeld 0.1.0"


def test_an_upgrade_keeps_devices_settings_and_keys(network: Lan, client: Client) -> None:
    nodes = [board.status()["node"]["me"] for board in network.boards]
    with client.survives("upgrade"):
        assert "Joining" not in network.deploy(release(network, "2"))
    assert versions(network) == {"2"}
    assert [board.status()["node"]["me"] for board in network.boards] == nodes
    assert ask(network, client.key, "pi2.local") is None


def test_an_older_version_can_be_deployed(network: Lan, client: Client) -> None:
    for version in "1.5", "2":
        with client.survives(f"version {version}"):
            network.deploy(release(network, version))
        assert versions(network) == {version}


def test_an_upgrade_keeps_the_gpu_setting_with_its_packages(network: Lan) -> None:
    board = network.boards[1]
    board.type("sudo coeld service install --gpu auto")
    network.wait_until_ready()
    Lan(network.laptop, [board], "eth0").deploy(release(network, "3"))
    board.type("/usr/local/lib/coeld/releases/3-*/bin/python -c 'import onnxruntime_ep_webgpu'")
    assert board.type("systemctl show --value -p PrivateDevices coeld") == "no"
    assert board.status()["engine"]["gpu"]["state"] != "off"
    said = " ".join(board.type("coeld status").split())
    assert "3 on this device" in said
    assert "2 on pi1" in said
