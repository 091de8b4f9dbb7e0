"""The conditions of a measurement in the lab: the swarm's layout, and whether the host kept up."""

import sys

from lab.daemons.lab_swarm import LabDevice
from lab.network.starvation import refusing_starved_runs, unstarved

__all__ = ["print_account", "print_layout", "ranks_by_stage", "refusing_starved_runs", "unstarved"]


def ranks_by_stage(device: LabDevice) -> str:
    """Return, for example, "2 + 2" if this device's answers pass two stages of two ranks."""
    stages = device.status()["node"]["routes"]["stages"]
    return " + ".join(str(len(stage["devices"])) for stage in stages)


def print_account(source: str, parts_ms: dict[str, float]) -> None:
    listed = ", ".join(f"{name} {ms:.1f}" for name, ms in parts_ms.items() if ms)
    print(f"{source}: {sum(parts_ms.values()):.1f} ms a token: {listed}", file=sys.stderr)


def print_layout(device: LabDevice) -> None:
    print(device.status()["node"]["routes"]["summary"], file=sys.stderr, flush=True)
