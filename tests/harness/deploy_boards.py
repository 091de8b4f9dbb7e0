"""Fake services for the hosts of deploy_hosts.py. They share one model, and answer at once."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import to_builtins

from coeld.wire.status_auction import AuctionStatus, OfferStatus
from coeld.wire.status_node import RolloutStatus, RoutesStatus
from tests.harness.deploy_hosts import FolderHost, deploy

MODEL = "tiny"
TRUNK_BYTES, MODEL_BYTES = 100, 1000


class Board(FolderHost):
    def __init__(self, root: Path, tokens: dict[str, "Board"]) -> None:
        super().__init__(root)
        self.script["request"] = self._request
        self.tokens, self.swarm = tokens, [self]
        self.running, self.starts, self.excluded_by = False, 0, ""
        self.failing: dict[str, int] = {}
        """Maps versions to the HTTP status of their completions."""
        self.memory_bytes, self.offload_bytes, self.missing_blobs = MODEL_BYTES, 0, 0
        self.has_model, self.is_paused = True, False
        self.cannot_load: set[str] = set()
        """With these versions it fails to load its share, and the others divide it among them."""
        self.load_checks = self.checks_left = 0
        """After a start, standbys replace it until it has been checked `load_checks` times."""
        self.open_checks = 0
        """It has no auction to show during this many of those checks."""
        self.received: Iterator[int] = iter(())
        self.coordinated: Iterator[int] = iter(())
        """Each report takes its count of running answers from these."""
        self.routes = RoutesStatus(covered=8, total=8)
        self.avoided: dict[str, str] = {}

    def start(self) -> None:
        self.running, self.starts, self.checks_left = True, self.starts + 1, self.load_checks

    def stop(self) -> None:
        self.running = False

    def protocols(self, version: str) -> str:
        return "17 36 6 1"

    @property
    def is_serving(self) -> bool:
        return self.running and not self.checks_left

    @property
    def _is_open(self) -> bool:
        return self.load_checks - self.checks_left >= self.open_checks

    def depart(self, excluded_by: str = "") -> None:
        self.swarm.remove(self)
        self.swarm, self.excluded_by = [self], excluded_by

    def coeld(self, *words: str, given: str = "") -> str:
        if words[0] == "join":
            self.swarm = self.tokens[given].swarm
            self.swarm.append(self)
        elif words[1] == "--revoke":
            del self.tokens[words[2]]
        else:
            self.tokens[self.name] = self
        return json.dumps({"id": self.name, "token": self.name})

    def _request(self, path: str, body: object = None) -> tuple[int, dict[str, Any]]:
        if self.running and path.startswith("/status"):
            return 200, self._status()
        if self.running and path.startswith("/auction"):
            return 200 if self._is_open else 503, to_builtins(self._auction())
        self.checks_left = max(0, self.checks_left - 1)
        code = self.failing.get(self.version, 200) if self.running else 503
        return code, {"error": {"message": f"status {code}"}}

    def _member(self) -> dict[str, Any]:
        opened = RolloutStatus(MODEL, int(self._is_open), "serving", None, None)
        return {
            "node": self.name,
            "name": self.name,
            "status": "alive" if self.running else "dead",
            "failing": self.version in self.cannot_load,
            "untested": False,
            "sparing": self.is_paused,
            "versions": to_builtins(opened) if self.running else None,
            "offload_bytes": self.offload_bytes,
        }

    def _status(self) -> dict[str, Any]:
        members = [each._member() for each in self.swarm]
        network = {"members": members, "excluded_by": self.excluded_by}
        primary = {each.name: [] for each in self.swarm if each.is_serving and not each.is_paused}
        routes = to_builtins(self.routes) | {"primary": primary}
        placement = {"routes": routes, "model": {"trunk_bytes": TRUNK_BYTES}}
        stats = {"requests": next(self.coordinated, 0), "avoided": self.avoided}
        return {
            "node": {"me": self.name, "members": members, **placement},
            "network": network | {"encrypted": bool(self.swarm[1:] or self.excluded_by)},
            "versions": {"coeld": self.version},
            "engine": {"model": MODEL if self.has_model else None, "restarts": 0, "stats": stats},
            "models": [{"name": MODEL, "state": "open"}] if self.has_model else [],
            "requests": [{"model": MODEL}] * next(self.received, 0),
            "weights": {"missing_blobs": self.missing_blobs},
        }

    def _auction(self) -> AuctionStatus:
        speeds = {"decode_mb_per_s": 1, "prefill_mb_per_s": 1, "rtt_us": 1}
        running = [each for each in self.swarm if each.running]
        return AuctionStatus(
            model=MODEL,
            model_bytes=MODEL_BYTES,
            layers=2,
            experts=4,
            slices=1,
            names={each.name: each.name for each in self.swarm},
            missing_bytes=0,
            offers=[
                OfferStatus(node=b.name, memory_bytes=b.memory_bytes, **speeds) for b in self.swarm
            ],
            round=None,
            round_in_use=1,
            replaced=[b.name for b in running if b.checks_left or b.name in self.routes.left_out],
            owners=[],
        )


def configured(folder: Path, text: str) -> str:
    (folder / "agent.toml").write_text(text)
    return f"--config={folder}/agent.toml"


def deployed_boards(folder: Path) -> list[Board]:
    """Return a swarm of three boards on version 2."""
    tokens: dict[str, Board] = {}
    boards = [Board(folder / name, tokens) for name in ("pi1", "pi2", "pi3")]
    assert deploy(boards, "2", configured(folder, "# first"), "--python=python3")[0]
    return boards


def versions(boards: list[Board]) -> set[str]:
    """Return the versions that run or are installed."""
    assert all(board.running for board in boards)
    releases = (path for board in boards for path in board.home.glob("releases/*"))
    return {board.version for board in boards} | {path.name.split("-")[0] for path in releases}
