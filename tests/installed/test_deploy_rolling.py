"""scripts/deploy upgrades three boards of the baseline one by one and rolls them back, while a
client chats with Granite through a fourth, paused member that stays on the baseline.

The tests follow each other. The model needs the memory of all three boards, so two must read
experts from their disks while the third restarts.
"""

import json
import re
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from coeld.store.store import Store
from lab.daemons.agents import UnixConnection
from lab.daemons.driver import GRANITE
from lab.installing.lan import SETTLE_S, Computer, Lan, lan
from lab.installing.machine import impossible
from lab.waiting import until
from tests.harness.deployed import SETTINGS, install_model, release, store_of, versions
from tests.harness.releases import BASELINE, wheel_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(impossible()), reason=impossible())]
BUDGET_MB = 560
QUESTIONS = "Name three rivers in Europe.", "Which of them is the longest?", "Where does it end?"
THINK_S = 3.0
"""The user takes this long for each question."""
FAILS_ON_PI2 = {"coeld/agent/process.py": '\nassert socket.gethostname() != "pi2"\n'}


def answer(member: Computer, messages: list[dict[str, str]]) -> str:
    """Streams a greedy answer, which must end without an error."""
    body = {"messages": messages, "temperature": 0, "max_tokens": 32, "stream": True}
    with closing(UnixConnection(member.socket, SETTLE_S)) as connection:
        connection.request("POST", "/v1/chat/completions", json.dumps(body))
        with connection.getresponse() as response:
            stream = response.read().decode()
    chunks = [json.loads(data) for data in re.findall(r"(?m)^data: (\{.*)", stream)]
    assert stream.endswith("data: [DONE]\n\n"), stream
    assert all("error" not in chunk for chunk in chunks), stream
    return "".join(each["delta"].get("content") or "" for one in chunks for each in one["choices"])


def chat(member: Computer) -> Iterator[str]:
    messages = []
    for question in QUESTIONS:
        messages.append({"role": "user", "content": question})
        messages.append({"role": "assistant", "content": answer(member, messages)})
        yield messages[-1]["content"]


class Scene:
    def __init__(self, network: Lan, baseline: str) -> None:
        *boards, self.paused = network.boards
        self.all, self.boards = network, Lan(network.laptop, boards, "eth0")
        self.baseline = f"--wheel=/{baseline}"
        self.baseline_version = baseline.split("-")[1]
        self.undisturbed = [*chat(self.paused)]

    def weights(self) -> dict[str, int]:
        """Returns when each file of weights on each member was written."""
        stores = map(store_of, self.all.boards)
        paths = (each.blob_path(blob) for each in stores for blob in each.manifest(GRANITE).blobs())
        return {str(path): path.stat().st_mtime_ns for path in paths}

    @contextmanager
    def chatting(self, think_s: float) -> Iterator[None]:
        """Requires that no request fails, no answer changes and no weights move meanwhile."""
        stop, weights, routes = threading.Event(), self.weights(), self._routes()

        def keep_chatting() -> list[list[str]]:
            chats = []
            while not stop.is_set():
                chats.append([])
                for text in chat(self.paused):
                    chats[-1].append(text)
                    stop.wait(think_s)
            return chats

        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(keep_chatting)
            try:
                yield
            finally:
                stop.set()
        chats = client.result()
        assert chats == [self.undisturbed] * len(chats)
        assert self.weights() == weights
        assert not any(each.status()["weights"]["fetched_bytes"] for each in self.boards.boards)
        rounds = self._routes()["epoch"] - routes["epoch"]
        print(f"{len(chats) * len(QUESTIONS)} answers, {rounds} new layouts, {routes['summary']}")

    def _routes(self) -> dict:
        return self.paused.status()["node"]["routes"]


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory, granite_store: Store) -> Iterator[Scene]:
    wheel = wheel_of(BASELINE)
    with lan(tmp_path_factory.mktemp("lan"), 4, release=wheel) as network:
        shutil.copy(wheel, network.laptop.root)
        settings = f"{SETTINGS}[memory]\nbudget_mb = {BUDGET_MB}\n"
        (network.laptop.root / "agent.toml").write_text(settings)
        network.deploy(f"--wheel=/{wheel.name}", "--config=/agent.toml")
        *boards, paused = network.boards
        paused.type("coeld pause")
        install_model(network, granite_store, GRANITE)
        nodes = {board.status()["node"]["me"] for board in boards}
        until(
            lambda: paused.status()["node"]["routes"]["primary"].keys() == nodes,
            within_s=2 * SETTLE_S,  # a first layout from noisy measurements lasts five minutes
            poll_s=1,
        )
        yield Scene(network, wheel.name)


def restarts(said: str) -> list[str]:
    """Returns the boards in the order of their restarts. Each must be back before the next."""
    events = re.findall(r"(pi\d)\.local: (restarting|it is back in service)", said)
    assert [event for _, event in events[1::2]] == ["it is back in service"] * len(events[::2])
    return [board for board, _ in events[::2]]


def test_an_upgrade_disturbs_no_answer(scene: Scene) -> None:
    assert "Volga" in scene.undisturbed[0]
    with scene.chatting(THINK_S):
        said = scene.boards.deploy(release(scene.all, "1"))
    assert restarts(said) == ["pi1", "pi2", "pi3"]
    assert "Members that are not named keep their version: pi4." in said
    assert "Warning" not in said
    assert versions(scene.boards) == {"1"}


def test_a_rollback_in_the_middle_of_answers_disturbs_none(scene: Scene) -> None:
    with scene.chatting(think_s=0):
        said = scene.boards.deploy(scene.baseline, "--drain-timeout=10")
    assert restarts(said) == ["pi1", "pi2", "pi3"]
    assert versions(scene.all) == {scene.baseline_version}


def test_a_failed_upgrade_is_undone_board_by_board(scene: Scene) -> None:
    with scene.chatting(THINK_S):
        said = scene.boards.deploy(release(scene.all, "2", FAILS_ON_PI2), fails=True)
    upgrade, _, going_back = said.partition("Going back")
    assert re.findall(r"(pi\d)\.local: restarting", upgrade) == ["pi1", "pi2"]
    assert restarts(going_back) == ["pi2", "pi1"]
    assert "All run their previous version again" in said
    assert versions(scene.all) == {scene.baseline_version}


def test_the_command_ends_with_the_findings_of_the_doctor(scene: Scene) -> None:
    board = scene.boards.boards[1]
    board.type("sudo rm -r /var/log/journal && sudo systemctl restart systemd-journald")
    findings = scene.boards.deploy(scene.baseline).partition("Findings")[2]
    assert "\npi2.local: the log is kept only in memory" in findings
