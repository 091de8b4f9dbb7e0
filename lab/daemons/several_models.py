"""Real daemons with stores of their own, joined into one encrypted swarm."""

import contextlib
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from coeld.ui.cli import main
from lab.daemons.agents import Daemon, UnixConnection, running


def coeld(*words: object) -> None:
    assert main([*map(str, words)]) == 0


@contextlib.contextmanager
def swarm_of(
    folder: Path, stores: Sequence[Path], port: int = 0, **sections: dict[str, Any]
) -> Iterator[list]:
    """A device for each store. `sections` go into every agent.toml. With a `port`, the first also
    has its API there."""
    first = {"api": {"tcp_port": port}} if port else {}
    common = {"engine": {"threads": 1}, "network": {"host": "localhost", "mqtt_port": 0}}
    devices = [
        Daemon(folder / f"d{number}", store, **common | sections | ({} if number else first))
        for number, store in enumerate(stores)
    ]
    with running(*devices):
        for device in devices:
            device.wait(lambda status: status["engine"]["pid"])
        for device in devices[1:]:
            code = devices[0].request("POST", "/invite", {})[1]["code"]
            devices[0].wait(lambda status: status["network"]["encrypted"])
            coeld("join", code, "--socket", device.socket)
        for device in devices:
            device.wait(lambda status: _all_there(status, len(devices)))
        yield devices


def _all_there(status: dict[str, Any], count: int) -> bool:
    members = status["node"]["members"]
    return sum(one["status"] == "alive" and one["engine"] for one in members) == count


def states(status: dict[str, Any]) -> dict[str, str]:
    return {model["name"]: model["state"] for model in status["models"]}


@contextlib.contextmanager
def streaming(device: Daemon, path: str, body: Any, method: str = "POST") -> Iterator[Any]:
    """The response, as soon as its head is there."""
    with contextlib.closing(UnixConnection(device.socket, device.wait_s)) as connection:
        connection.request(method, path, json.dumps(body))
        with connection.getresponse() as response:
            yield response
