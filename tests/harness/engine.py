"""Drives a real engine process from the agent's end of the socket pair."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path

import msgspec

from coeld.ids import Lot
from coeld.sizing.lot_sets import LotForm
from coeld.store.manifest import Manifest
from coeld.wire.ipc.link import parse_event
from coeld.wire.routes import RouteTable
from lab import SWARM
from lab.daemons import driver
from lab.engines.layouts import Span, layout_of
from lab.waiting import WAIT_S, until

NODE = "a" * 16


@cache
def calibration() -> Path:
    """How fast this machine is, measured once for all tests: while the machine is busy an engine
    remembers nothing, and each would take two seconds for it."""
    path = Path(tempfile.gettempdir()) / f"coeld-tests-{os.getuid()}.json"
    written = path.with_suffix(f".{os.getpid()}")
    written.write_bytes(driver.calibration(1))
    return written.replace(path)


class Engine:
    """An engine process, spoken to as its agent would."""

    def __init__(
        self,
        store: Path,
        port: int = 0,
        node: str = NODE,
        context: int = 256,
        start: Callable[..., subprocess.Popen] = subprocess.Popen,
        **options: object,
    ) -> None:
        """`start` runs a command like Popen, perhaps elsewhere; `options` of the engine replace
        the usual ones."""
        ours, theirs = socket.socketpair()
        with theirs:
            usual = {
                "store_dir": store, "node": node, "swarm": SWARM, "host": "127.0.0.1", "port": port,
                "threads": 1, "context_tokens": context, "requests_max": 2, "patience_s": 0.5,
                "call_deadline_ms": 30_000, "image_pixels_max": 1 << 22,
                "calibration": calibration(),
            }  # fmt: skip
            arguments = str(theirs.fileno()), json.dumps(usual | options, default=str)
            command = [sys.executable, "-m", "coeld.engine", *arguments]
            self.process = start(command, pass_fds=(theirs.fileno(),))
        ours.settimeout(WAIT_S)
        self.sock = ours
        self.file = ours.makefile("rwb")

    def say(self, op: str, **fields) -> None:
        """Send a command; one that needs a slot goes to the first."""
        self.file.write(json.dumps({"op": op, "slot": 0, **fields}).encode() + b"\n")
        self.file.flush()

    def load(self, lots: Sequence[Lot], form: LotForm = LotForm.RESIDENT) -> None:
        self.say("load", lots=lots, form=form)

    def follow(self, table: RouteTable) -> None:
        self.say("routes", table=msgspec.to_builtins(table))

    def hear(self, *events: str) -> dict:
        """Return the next event of one of these kinds. A request's output is unwrapped."""
        for line in self.file:
            message = json.loads(line)
            parse_event(message)  # the agent would accept it
            if message["ev"] == "output":
                message = message["payload"] | {"id": message["id"]}
            if message["ev"] in events:
                return message
        raise EOFError

    def generate(self, ident: str, **fields) -> None:
        usual = {
            "max_tokens": 8, "temperature": 0, "top_p": 1.0, "top_k": 0, "seed": None, "stop": [],
            "kl_budget": None,
            "cache_prompt": False,
        }  # fmt: skip
        self.say("generate", id=ident, ask={"prompt": "the", **usual, **fields})

    def stats_when(self, ready: Callable[[dict], bool]) -> dict:
        return until(lambda: ready(stats := self.stats()) and stats, self.stats)

    def stats(self) -> dict:
        self.say("stats")
        return self.hear("stats")

    def close(self) -> int:
        self.file.close()
        self.sock.close()
        return self.process.wait(WAIT_S)

    def answer(self, ident: str, **fields) -> tuple[str, dict]:
        """The text of an answer, and its last message."""
        self.generate(ident, **fields)
        words = []
        while (message := self.hear("token", "done", "error"))["ev"] == "token":
            words.append(message["text"])
        return "".join(words), message


def swarm_of(
    store: Path, manifest: Manifest, shares: Mapping[str, Sequence[Lot]], route: Sequence[Span] = ()
) -> dict[str, Engine]:
    """Engines, one per node of `shares`, each with its lots loaded and everybody's routes."""
    return swarm_with_table(store, manifest, shares, route)[1]


def swarm_with_table(
    store: Path,
    manifest: Manifest,
    shares: Mapping[str, Sequence[Lot]],
    route: Sequence[Span] = (),
    **options,
) -> tuple[RouteTable, dict[str, Engine]]:
    engines = {node: Engine(store, node=node, **options) for node in shares}
    ports = {node: engine.hear("ready")["data_port"] for node, engine in engines.items()}
    addresses = {node: ("127.0.0.1", port) for node, port in ports.items()}
    table = RouteTable(manifest.hash, layout_of(manifest.shape, shares, route), addresses)
    for node, engine in engines.items():
        engine.say("open", model=manifest.name, hash=manifest.hash)
        engine.hear("opened")
        engine.load(shares[node])
        engine.hear("loaded")
        engine.follow(table)
    return table, engines
