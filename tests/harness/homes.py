"""Real daemons on lab devices with several adapters, and what tests ask about their paths.

The daemons have default network settings. The first device has the model, and no device has the
memory to answer alone, so every answer crosses the network.
"""

import json
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import numpy as np

from coeld.store.store import Store
from coeld.trust import swarm_key
from lab.daemons import driver
from lab.daemons.household import PATIENCE_S, HomeDevice, settle
from lab.daemons.lab_swarm import Transcript, transcribe
from lab.models.importing import import_file, linked
from lab.models.tiny_gguf import vocabulary, write_tiny_llama
from lab.network import Adapter, Lab, Medium, Network

MODEL: Final = "tiny"
WEIGHTS_BYTES: Final = 8_000_000
"""The model has a little more than this: much more than gossip and probes."""
BUDGET_MB: Final = 7
TOKENS: Final = 300
HIDDEN: Final = 256
ROW_BYTES: Final = HIDDEN
"""The least that crosses the network for each token: a byte for each hidden value."""
PULL_AT_PIECE: Final = 5
ROUTER: Final = "192.168.1.1"
PROMPT: Final = "Why is the sky blue?"


def install_model(folder: Path, layers: int = 5, width: int = 2048) -> Store:
    """Makes a store with a model that writes varying letters and never stops by itself."""
    letters = np.array([[token.isascii() and token.isalpha()] for token in vocabulary()])
    head = np.random.default_rng(0).standard_normal((len(letters), HIDDEN), np.float32) * letters
    sizes = {"layers": layers, "hidden": HIDDEN, "width": width}
    file = write_tiny_llama(folder / "tiny.gguf", extra_tensors={"output.weight": head}, **sizes)
    store = Store(folder / "store")
    import_file(store, file, MODEL)
    return store


class Daemon(HomeDevice):
    """A daemon that is named after its host, as by default."""

    def move_in(self, lab: Lab, budget_mb: int) -> None:
        super().move_in(lab, budget_mb)
        self.use_own_store()
        self.set(device={"name": None}, model={"name": None}, memory={"offload": False})

    def path_to(self, peer: "Daemon", **expected: object) -> dict[str, Any]:
        """Its entry of `network.paths` for that peer, once it has these values."""
        node, seen = peer.wait()["node"]["me"], {}

        def matches(status: dict[str, Any]) -> bool:
            nonlocal seen
            seen = next((p for p in status["network"]["paths"] if p["node"] == node), {})
            return bool(seen) and expected.items() <= seen.items()

        try:
            self.wait(matches)
        except driver.Failed as exc:
            raise driver.Failed(f"{exc}; expected {expected}, last saw {seen}") from None
        return seen

    def answer(self, then: Callable[[int], None] = lambda _pieces: None) -> Transcript:
        """The greedy answer to PROMPT, which must be complete."""
        transcript = transcribe(self, PROMPT, TOKENS, then)
        assert transcript.reason == "length", (
            f"{transcript.reason or transcript.error}: see {self.folder}/log.txt"
        )
        return transcript

    def doctor(self) -> tuple[int, list[dict[str, str]]]:
        """The exit status of `coeld doctor`, and its checks."""
        command = [driver.COELD, "doctor", "--json", "--config", self.config]
        process = self.lab.start(self.name, command, stdout=subprocess.PIPE)
        checks = json.loads(process.communicate(timeout=PATIENCE_S)[0])
        return process.returncode, checks


class Home:
    """A lab with three devices that have no adapter yet. Most tests start `a` and `b` only."""

    def __init__(self, lab: Lab, daemons: Sequence[Daemon]) -> None:
        self.lab = lab
        self.a, self.b, self.c = daemons

    def connect(self, medium: Medium, name: str, pattern: str, **options: Any) -> list[Adapter]:
        """Puts a and b on a new network. `pattern` is their address, with {} for 1 and 2."""
        network = Network(self.lab, medium)
        return [
            network.attach(daemon.name, name, *pattern.format(daemon.number).split(), **options)
            for daemon in (self.a, self.b)
        ]

    def pair(self, *join_options: str) -> None:
        """Starts a and b, joins b by a code, and waits until they serve the model."""
        start(self.a, self.b)
        code = json.loads(self.a.coeld("invite", "--json"))["code"]
        self.b.coeld("join", code, *join_options)
        settle([self.a, self.b])

    def share_key(self) -> None:
        """Makes all devices members of one swarm, as if they had joined earlier."""
        key = driver.new_key()
        for daemon in (self.a, self.b, self.c):
            swarm_key.write(daemon.folder / "state", key)

    def run(self) -> None:
        """Starts a and b as members, and waits until they serve the model."""
        self.share_key()
        start(self.a, self.b)
        settle([self.a, self.b])

    def uses(self, adapter: str) -> None:
        """Waits until a and b reach each other through adapters of this name, and serve."""
        self.a.path_to(self.b, adapter=adapter)
        self.b.path_to(self.a, adapter=adapter)
        settle([self.a, self.b])

    def changes(self) -> list[int]:
        """How often a and b have changed their paths to each other."""
        return [self.a.path_to(self.b)["changes"], self.b.path_to(self.a)["changes"]]

    def wait_for_weights(self) -> None:
        """Waits until b has copied the whole model."""
        self.b.wait(lambda status: not status["weights"]["missing_blobs"])

    def answer_over(self, used: Sequence[Adapter], *idle: Sequence[Adapter]) -> str:
        """The text of an answer whose activations must take `used` in both directions."""
        self.wait_for_weights()
        others = [adapter for adapters in idle for adapter in adapters]
        before = {adapter: adapter.traffic() for adapter in (*used, *others)}
        text = self.b.answer().text
        passed = {adapter: adapter.traffic().since(then) for adapter, then in before.items()}
        shown = {f"{each.device} {each.name}": counts for each, counts in passed.items()}
        least_bytes = min(min(passed[adapter]) for adapter in used)
        assert least_bytes > TOKENS * ROW_BYTES / 4, shown
        assert all(max(passed[adapter]) < least_bytes / 4 for adapter in others), shown
        return text


def start(*daemons: Daemon) -> None:
    for daemon in daemons:
        daemon.start()
    for daemon in daemons:
        daemon.wait()


@contextmanager
def new_home(folder: Path, store: Store) -> Iterator[Home]:
    daemons = [Daemon(number, folder / f"d{number}", model=MODEL) for number in (1, 2, 3)]
    with Lab([daemon.name for daemon in daemons]) as lab:
        lab.prioritize()  # the daemons have default deadlines, and mostly sleep
        for daemon in daemons:
            daemon.move_in(lab, BUDGET_MB)
        linked(store, daemons[0].folder / "store")
        yield Home(lab, daemons)
