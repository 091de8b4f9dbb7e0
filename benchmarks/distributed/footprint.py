"""What an idle device costs: memory, processor time and traffic.

An encrypted swarm holds a model, and nobody asks it. Each daemon has a network namespace of its
own, so its adapter's counters show all that it sends, with headers. Time is not dilated. Memory is
resident memory, and the engine's is without the weights.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from coeld.host.pause import Pause
from coeld.store.store import default_store
from coeld.trust import swarm_key
from lab.daemons import driver
from lab.daemons.agents import Daemon, running
from lab.daemons.lab_swarm import LabDevice, swarm_in_lab
from lab.network import missing

ROW = "{:<10}{:>10}{:>11}{:>12}{:>13}{:>14}{:>9}{:>9}"


class Counters(NamedTuple):
    agent_cpu_s: float
    engine_cpu_s: float
    sent_bytes: int
    sent_packets: int


def processes(device: LabDevice, part: str) -> list[psutil.Process]:
    return [psutil.Process(pid) for pid in device.pids()[part]]


def counters(device: LabDevice) -> Counters:
    def cpu_s(part: str) -> float:
        """This includes workers that have ended."""
        return sum(sum(process.cpu_times()[:4]) for process in processes(device, part))

    lines = Path(f"/proc/{device.pids()['agent'][0]}/net/dev").read_text().splitlines()[2:]
    adapters = [line.partition(":")[2].split() for line in lines if line.split()[0] != "lo:"]
    sent_bytes, sent_packets = (sum(int(one[column]) for one in adapters) for column in (8, 9))
    return Counters(cpu_s("agent"), cpu_s("engine"), sent_bytes, sent_packets)


def memory_mb(device: Daemon) -> list[str]:
    """Return the resident memory of the agent, of the engine besides the weights, and of the
    weights. Mapped weights count only as far as they are resident."""
    status, children = device.wait(), device.children()
    stats, store = status["engine"]["stats"] or {}, status["agent"]["store_dir"]
    maps = (each for child in children for each in child.memory_maps())
    weights_bytes = sum(each.rss for each in maps if each.path.startswith(store))
    weights_bytes += stats.get("weights_bytes", 0) - stats.get("mapped_bytes", 0)
    engine_bytes = sum(child.memory_info().rss for child in children) - weights_bytes
    sizes = status["agent"]["rss_bytes"], engine_bytes, weights_bytes
    return [f"{size / 1e6:.0f}" for size in sizes]


def row(device: LabDevice, used: Counters, minutes: float) -> str:
    return ROW.format(
        device.name,
        *memory_mb(device),
        *(f"{cpu_s / minutes:.2f}" for cpu_s in (used.agent_cpu_s, used.engine_cpu_s)),
        f"{used.sent_bytes / minutes / 1e3:.0f}",
        f"{used.sent_packets / minutes:.0f}",
    )


def row_without_model(folder: Path) -> str:
    """Measure a member of another encrypted swarm, whose store is empty."""
    device = Daemon(folder / "no model", folder / "store")
    device.set(network={"mqtt_port": driver.free_ports(1)[0], "host": "localhost"})
    device.state.mkdir(mode=0o700)
    swarm_key.write(device.state, swarm_key.SwarmKey(device.default_swarm, swarm_key.new_key()))
    with running(device):
        device.wait(lambda status: status["engine"]["pid"])
        time.sleep(10)
        return ROW.format(device.name, *memory_mb(device), *[""] * 4)


def row_paused(folder: Path, model: str) -> str:
    """Measure a paused member of another swarm, after it has passed a request to the others."""
    budgets_mb, key = [driver.budget_mb(2, model)] * 3, driver.new_key()
    with driver.configured(folder, budgets_mb, model=model, key=key) as devices:
        paused = devices[-1]
        Pause(paused.state).begin(None)
        driver.start(devices)
        driver.coordinator_of(paused, devices)
        driver.drain(devices)
        return ROW.format("paused", *memory_mb(paused), *[""] * 4)


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run footprint", description=__doc__)
    parser.add_argument("--model", default=driver.GRANITE)
    parser.add_argument("--devices", type=int, default=3, choices=range(3, 9), metavar="3-8")
    parser.add_argument("--rest", type=float, default=30, help="seconds before it measures")
    parser.add_argument("--seconds", type=float, default=60, help="how long it measures")
    args = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    os.environ["COELD_STORE"] = str(default_store())
    driver.install(args.model)
    budgets_mb = [driver.budget_mb(args.devices, args.model)] * args.devices
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(Path(folder), budgets_mb, model=args.model, key=driver.new_key()) as devices,
    ):
        driver.wait_settled([*devices], len(devices), devices[0].now())
        driver.drain(devices)
        time.sleep(args.rest)
        before = [counters(device) for device in devices]
        time.sleep(args.seconds)
        print(f"{args.model} on {args.devices} idle devices. CPU and sent traffic are per minute.")
        titles = "agent MB", "engine MB", "weights MB", "agent CPU s", "engine CPU s", "kB"
        print(ROW.format("", *titles, "packets"))
        for device, first in zip(devices, before, strict=True):
            used = Counters._make(b - a for a, b in zip(first, counters(device), strict=True))
            print(row(device, used, args.seconds / 60), flush=True)
        print(row_without_model(Path(folder)))
        print(row_paused(Path(folder) / "paused", args.model))


if __name__ == "__main__":
    main()
