"""One command sets up three clean machines, and a client with one address and one key keeps getting
the right answer through upgrades and power cuts. With -s, the gaps are printed.

The tests follow each other. No board has the memory for the whole model.
"""

import json
import time
from collections.abc import Iterator

import pytest

from coeld.store.store import Store
from lab.daemons.driver import GRANITE, MODEL
from lab.installing.lan import SETTLE_S, Computer, Lan, commands, lan
from lab.installing.machine import impossible
from lab.sizes import sized
from lab.waiting import until
from tests.harness.deployed import (
    BROKEN_ENGINE,
    NAME,
    SETTINGS,
    Client,
    asking,
    install_model,
    release,
    versions,
)

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(impossible()), reason=impossible())]
FLOATING = "192.168.1.250"
SERVED, BUDGET_MB = sized((MODEL, 105), (GRANITE, 1000))
DEPLOYED = f"{SETTINGS}[memory]\nbudget_mb = {BUDGET_MB}\n"


def configured(network: Lan, settings: str, encoding: str = "utf-8") -> str:
    (network.laptop.root / "agent.toml").write_text(settings, encoding)
    return "--config=/agent.toml"


def processes(network: Lan) -> list[int]:
    return [board.status()["agent"]["pid"] for board in network.boards]


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory, real_store: Store) -> Iterator[Lan]:
    with lan(tmp_path_factory.mktemp("lan"), 3) as network:
        network.deploy(release(network, "1"), configured(network, DEPLOYED))
        install_model(network, real_store, SERVED)
        yield network


@pytest.fixture(scope="module")
def client(network: Lan) -> Iterator[Client]:
    key = network.laptop.type("ssh pi1.local sudo coeld key add laptop 2>/dev/null")
    with asking(network, key) as client:
        yield client


def test_the_boards_form_one_encrypted_swarm_and_no_token_stays_valid(network: Lan) -> None:
    for board in network.boards:
        status = board.status()
        assert status["network"]["encrypted"]
        assert [one["coeld_version"] for one in status["node"]["members"]] == ["1"] * 3
    tokens = json.loads(network.boards[2].type("coeld invite --list --json"))["tokens"]
    assert [token["state"] for token in tokens] == ["revoked"]


def test_a_repetition_a_missing_host_and_wrong_settings_restart_nothing(network: Lan) -> None:
    before, same = processes(network), release(network, "1")
    assert "Switching" not in network.deploy(same)
    said = network.deploy(release(network, "2"), "pi9.local", fails=True)
    assert "pi9.local cannot be reached" in said
    assert "tcp_prot" in network.deploy(same, configured(network, "api.tcp_prot = 1"), fails=True)
    assert processes(network) == before


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_settings_saved_on_windows_are_the_same_settings(network: Lan, encoding: str) -> None:
    settings = configured(network, DEPLOYED.replace("\n", "\r\n"), encoding)
    assert "Switching" not in network.deploy(release(network, "1"), settings)


def test_an_upgrade(network: Lan, client: Client) -> None:
    with client.survives("upgrade"):
        network.deploy(release(network, "2"))
    assert versions(network) == {"2"}


def test_a_broken_upgrade_is_rolled_back_with_its_settings(network: Lan, client: Client) -> None:
    settings = configured(network, f"{SETTINGS}[memory]\nbudget_mb = {BUDGET_MB - 1}\n")
    with client.survives("broken upgrade"):
        said = network.deploy(release(network, "3", BROKEN_ENGINE), settings, fails=True)
    assert "has met a bug in coeld" in said
    assert "All run their previous version again" in said
    assert versions(network) == {"2"}
    for board in network.boards:
        assert board.type("coeld --version") == "coeld 2"
        assert board.type("ls /usr/local/lib/coeld/releases") == "2-python3.11"
        assert f"budget_mb = {BUDGET_MB}" in board.type("cat /etc/coeld/agent.toml")


def test_settings_that_prevent_the_start_are_rolled_back(network: Lan, client: Client) -> None:
    settings = configured(network, SETTINGS.replace("8000", "22"))
    with client.survives("no start"):
        said = network.deploy(release(network, "2"), settings, fails=True)
    assert "the API cannot listen" in said
    assert "All run their previous version again" in said


def test_sudo_may_ask_for_a_password(network: Lan) -> None:
    board = network.boards[0]
    board.type("sudo useradd -mG sudo ben && echo ben:secret | sudo chpasswd")
    board.type("sudo cp -r .ssh ~ben && sudo chown -R ben: ~ben")
    deploy = f"/checkout/scripts/deploy {release(network, '2')} ben@pi1.local"
    assert "sudo needs a password" in network.laptop.type(f"! {deploy}")
    typing = "(trap '' PIPE; while echo secret; do sleep 1; done)"
    assert "Staging" in network.laptop.type(f"{typing} | script -qec '{deploy}' /dev/null")


def holder(network: Lan) -> Computer | None:
    address = network.resolve(NAME)
    return next((board for board in network.boards if board.address == address), None)


def test_each_board_in_turn_loses_power(network: Lan, client: Client) -> None:
    waiting = list(network.boards)
    while waiting:
        held = holder(network)
        board = held if held in waiting else waiting[0]
        waiting.remove(board)
        with client.survives(f"{board.name} lost"):
            began_s = time.monotonic()
            network.cut_power(board)
            if board is held:
                until(
                    lambda lost=board: holder(network) not in (None, lost),
                    within_s=SETTLE_S,
                    poll_s=1,
                )
                print(f"the name moved after {time.monotonic() - began_s:.1f} s")
        with client.survives(f"{board.name} back"):
            network.power_on(board)
            network.wait_until_ready()


def test_the_floating_address_follows_the_daemons(network: Lan, client: Client) -> None:
    def holders() -> list[Computer]:
        return [board for board in network.boards if FLOATING in board.run("ip", "address")]

    for board in network.boards:
        board.type(*commands("networking.md", "A floating address"))
    with asking(network, client.key, FLOATING) as container:
        with container.survives("floating address, daemon stopped"):
            (board,) = holders()
            assert f"record for {FLOATING}" not in board.run("journalctl", "-u", "avahi-daemon")
            board.type("sudo systemctl stop coeld.socket coeld")
        board.type("sudo systemctl start coeld")
        network.wait_until_ready()
        with container.survives("floating address, board lost"):
            (board,) = holders()
            network.cut_power(board)
    network.power_on(board)
    network.wait_until_ready()


def test_a_second_swarm_leaves_the_name_to_the_first(network: Lan, client: Client) -> None:
    held = holder(network)
    other = next(board for board in reversed(network.boards) if board is not held)
    with client.survives("second swarm"):
        other.type("coeld leave")
        until(
            lambda: "coeld.local is taken by" in other.run("coeld", "status"),
            within_s=SETTLE_S,
            poll_s=1,
        )
        assert holder(network) not in (None, other)
        other.type("echo COELD_API_MDNS_NAME=attic | sudo tee -a /etc/coeld/agent.env")
        other.type("sudo systemctl restart coeld")
        until(lambda: network.resolve("attic.local") == other.address, within_s=SETTLE_S, poll_s=1)
    assert f"Joining {other.name}.local" in network.deploy(release(network, "2"))
