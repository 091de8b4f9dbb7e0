"""Sets up each kind of layout in the lab, and counts the traffic of an answer on the interfaces."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path
from typing import Any, Final, NamedTuple

from lab.daemons import driver
from lab.daemons.agents import Section
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.waiting import until

LAYOUTS: Final = "pipeline", "group", "replicas"
SETTLING_DELAY_S: Final = 0.005
"""Devices form no group over links with this delay."""


class Traffic(NamedTuple):
    usage: dict[str, Any]
    """This is the answer's `x_coeld`."""
    carried_bytes: int
    """All interfaces together have sent this much, with headers and gossip."""
    counted: dict[str, int]
    """Sums by how much the engines' own counters have grown."""


@contextmanager
def swarm_as(
    layout: str, folder: Path, count: int, model: str, profile: str = "lan", **sections: Section
) -> Iterator[list[LabDevice]]:
    """Yield an encrypted swarm that has settled in one of the LAYOUTS."""
    budget_mb = (
        2 * driver.budget_mb(2, model) if layout == "replicas" else driver.budget_mb(count, model)
    )
    sections["swarm"] = {"spans": layout != "group"}
    budgets, key = [budget_mb] * count, driver.new_key()
    with swarm_in_lab(folder, budgets, profile, model, key=key, **sections) as devices:
        lab = devices[0].lab
        for one, other in permutations(lab.addresses, 2) if layout != "group" else ():
            lab.link(one, other, delay_s=SETTLING_DELAY_S)
        drain(devices)
        yield devices


def traffic_of(
    devices: Sequence[LabDevice],
    asked: LabDevice,
    prompt: str | list[int],
    tokens: int,
    **options: Any,
) -> Traffic:
    """Count from the start of an answer until its last KV page has been copied."""
    counted, carried = _counted(devices), carried_bytes(devices)
    options |= {"model": asked.model, "ignore_eos": True}
    *_, last = driver.stream(asked.socket, prompt, tokens, 600, **options)
    until(lambda: not any(stats["copying"] for stats in _stats(devices)), within_s=600)
    carried = carried_bytes(devices) - carried
    grown = {kind: size - counted[kind] for kind, size in _counted(devices).items()}
    return Traffic(last["usage"]["x_coeld"], carried, grown)


def carried_bytes(devices: Sequence[LabDevice]) -> int:
    """Sum what the devices' interfaces have sent so far."""
    files = (Path(f"/proc/{device.pids()['agent'][0]}/net/dev") for device in devices)
    rows = (line.split(":") for file in files for line in file.read_text().splitlines()[2:])
    return sum(int(counters.split()[8]) for name, counters in rows if name.strip() != "lo")


def _stats(devices: Sequence[LabDevice]) -> list[dict[str, Any]]:
    statuses = (device.wait(lambda status: status["engine"]["stats"]) for device in devices)
    return [status["engine"]["stats"] for status in statuses]


def _counted(devices: Sequence[LabDevice]) -> dict[str, int]:
    counters = [stats["sent_bytes"] for stats in _stats(devices)]
    return {kind: sum(each[kind] for each in counters) for kind in counters[0]}
