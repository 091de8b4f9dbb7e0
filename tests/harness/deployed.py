"""Releases, models and a client for the boards that scripts/deploy has set up."""

import itertools
import json
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from coeld.store.store import Store
from lab.installing.lan import SETTLE_S, Computer, Lan
from lab.installing.machine import ROOT, next_wheel
from lab.sizes import sized
from lab.waiting import until

NAME = "coeld.local"
QUESTION = json.dumps({"prompt": "The capital of France is", "temperature": 0, "max_tokens": 6})
TIMEOUTS = "--connect-timeout", "2", "--max-time", "10"
SETTINGS = (ROOT / "deploy/agent.toml").read_text() + "threads = 1\n"
BROKEN_ENGINE = {"coeld/engine/core/request.py": "\ndel Request.consume\n"}
"""This release starts, joins and loads its model, but fails at its first token."""
CRASHING_ENGINE = dict.fromkeys(
    BROKEN_ENGINE, "import os\nRequest.consume = lambda *_: os._exit(1)\n"
)


def ask(network: Lan, key: str, host: str = NAME) -> str | None:
    url = f"http://{host}:8000/v1/completions"
    curl = "curl", "-sf", *TIMEOUTS, "-H", f"Authorization: Bearer {key}", "-d", QUESTION, url
    reply = network.laptop.run(*curl)
    return json.loads(reply)["choices"][0]["text"] if reply else None


def release(network: Lan, version: str, appended: dict[str, str] | None = None) -> str:
    """Returns the option that deploys the checkout's wheel as this version."""
    (built,) = network.laptop.root.glob("wheels/coeld-*")
    return f"--wheel=/{next_wheel(built, network.laptop.root, version, appended or {}).name}"


def store_of(board: Computer) -> Store:
    return Store(board.root / "var/lib/private/coeld/store")


def install_model(network: Lan, source: Store, name: str) -> None:
    """Copies a model to the first board, and waits until the others have fetched it."""
    stores = [*map(store_of, network.boards)]
    blobs = source.manifest(name).blobs()
    network.boards[0].type("sudo systemctl stop coeld.socket coeld")
    stores[0].create()
    for blob in blobs:
        shutil.copy(source.blob_path(blob), stores[0].blob_path(blob))
    shutil.copy(source.root / f"models/{name}.json", stores[0].root / "models")
    network.boards[0].type("sudo chown -R coeld: /var/lib/coeld/ && sudo systemctl start coeld")
    until(
        lambda: all(store.has(blob) for store in stores for blob in blobs),
        within_s=2 * SETTLE_S,
        poll_s=1,
    )
    network.wait_until_ready()


def versions(network: Lan) -> set[str]:
    return {board.status()["versions"]["coeld"] for board in network.boards}


class Client(threading.Thread):
    """Asks in a loop."""

    def __init__(self, network: Lan, key: str, host: str = NAME) -> None:
        super().__init__()
        self.network, self.key, self.host, self.stop = network, key, host, threading.Event()
        self.times_s: list[float] = []
        self.texts: set[str] = set()

    def run(self) -> None:
        while not self.stop.wait(sized(1.5, 0.5)):
            if (text := ask(self.network, self.key, self.host)) is not None:
                self.texts.add(text)
                self.times_s.append(time.monotonic())

    def wait_for_answers(self) -> None:
        count = len(self.times_s)
        until(lambda: len(self.times_s) >= count + 3, within_s=SETTLE_S, poll_s=1)

    @contextmanager
    def survives(self, event: str) -> Iterator[None]:
        self.wait_for_answers()
        first = len(self.times_s) - 1
        yield
        self.wait_for_answers()
        gaps_s = [later - one for one, later in itertools.pairwise(self.times_s[first:])]
        print(f"{event}: longest gap {max(gaps_s):.1f} s in {len(gaps_s)} answers")
        (text,) = self.texts
        assert "Paris" in text


@contextmanager
def asking(network: Lan, key: str, host: str = NAME) -> Iterator[Client]:
    client = Client(network, key, host)
    client.start()
    try:
        yield client
    finally:
        client.stop.set()
        client.join()
