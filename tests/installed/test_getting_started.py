"""docs/getting-started.md, followed literally on two clean Debian machines with a small model.

Each machine has wlan0 with an ordinary address, and eth0 without a DHCP server. Commands that
download run in this machine's network namespace, and trust its certificate authorities.
"""

import re
from collections.abc import Iterator
from functools import partial

import pytest

from lab.installing import lan
from lab.installing.lan import SETTLE_S, Computer, Lan
from lab.installing.machine import impossible
from lab.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(impossible()), reason=impossible())]
MODEL = "smollm2-135m-instruct"
commands = partial(lan.commands, "getting-started.md")


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lan]:
    folder, packages = tmp_path_factory.mktemp("lan"), "gcc libc6-dev python3-venv"
    with lan.lan(folder, 2, "trixie", "desktop", "wlan0", packages) as network:
        (deploy,) = commands("Getting started")
        print(network.laptop.type("cd /checkout\n" + deploy.replace(" pi3.local pi4.local", "")))
        network.boards[0].connect(network.boards[1], "eth0")
        for board in network.boards:
            board.type(*commands("Wi-Fi and a switch"))
        yield network


def wait_for_members(board: Computer, names: set[str]) -> None:
    def alive() -> set[str]:
        members = board.status()["node"]["members"]
        return {member["name"] for member in members if member["status"] == "alive"}

    until(lambda: alive() == names, within_s=SETTLE_S, poll_s=1)


def test_the_boards_run_the_commit_of_the_checkout(network: Lan) -> None:
    commit = network.laptop.type("git -C /checkout rev-parse HEAD")
    for board in network.boards:
        assert board.type("coeld --version").endswith(f"+g{commit[:8]}")
        wait_for_members(board, {"pi1", "pi2"})
    assert "Switching" not in network.deploy()


def test_a_board_joins_again_with_a_code_or_a_token(network: Lan) -> None:
    first, second = network.boards
    second.type("coeld leave")
    wait_for_members(first, {"pi1"})
    second.type(re.findall(r"coeld join \S+", first.type("coeld invite"))[0])
    wait_for_members(first, {"pi1", "pi2"})
    second.type("coeld leave")
    wait_for_members(first, {"pi1"})
    token = first.type("coeld invite --token 2>&-")
    second.type(f"echo COELD_SWARM_TOKEN={token} | sudo tee /etc/coeld/agent.env")
    second.type("sudo systemctl restart coeld")
    wait_for_members(first, {"pi1", "pi2"})
    assert "coeld-join-1" not in second.run("journalctl") + second.run("ps", "-ef")


def test_the_model_answers_at_one_address_with_a_key(network: Lan) -> None:
    first, second = network.boards
    (install,) = commands("Install the model")
    first.type(install.replace("granite-3.1-1b-a400m", MODEL), online=True)
    add_key, ask = commands("Connect a client")
    key = max(first.type(add_key).split(), key=len)
    assert "invalid_api_key" in network.laptop.type(ask)
    until(
        lambda: '"choices"' in network.laptop.type(ask.replace("KEY", key)),
        within_s=SETTLE_S,
        poll_s=1,
    )
    until(lambda: second.status()["engine"]["model"] == MODEL, within_s=SETTLE_S, poll_s=1)
    first.type(*commands("If something fails"))


def test_the_readmes_question_is_answered_through_each_socket(network: Lan) -> None:
    *_, ask = lan.commands("../README.md", "coeld")
    for board in network.boards:
        assert '"choices"' in board.type(ask)


def test_the_switch_alone_carries_the_swarm(network: Lan) -> None:
    first, second = network.boards
    for board in network.boards:
        board.run("ip", "link", "set", "wlan0", "down")

    def adapters() -> list[str]:
        return [path["adapter"] for path in first.status()["network"]["paths"]]

    until(lambda: adapters() == ["eth0"], within_s=SETTLE_S, poll_s=1)
    wait_for_members(first, {"pi1", "pi2"})
    assert second.type(f"sudo coeld run {MODEL} --max-tokens 8 Hi 2>/dev/null")


def test_service_and_commands_agree_on_a_store_in_the_variables(network: Lan) -> None:
    board = network.boards[1]
    board.type("echo COELD_DEVICE_STORE_DIR=/mnt/models | sudo tee -a /etc/coeld/agent.env")
    assert "stored in /mnt/models" in board.type("sudo coeld service install")
    assert board.status()["agent"]["store_dir"] == "/mnt/models"
    until(lambda: [*(board.root / "mnt/models").glob("models/*.json")], within_s=SETTLE_S, poll_s=1)
