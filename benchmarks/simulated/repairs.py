"""Counts the weights that move when a board leaves a large swarm, or reboots.

Simulated Raspberry Pi 5 with microSD cards serve Qwen3-30B-A3B to as many users as there are
boards. Speeds are the cost model's, divided by that of a plan that ignores the present layout.
"""

import argparse
from collections.abc import Iterable
from random import Random
from statistics import mean

from lab.simulation.repairs import OFF_S, Change, chain, losses, reboots


def report(event: str, changes: Iterable[Change]) -> None:
    moved, speeds = zip(*changes, strict=True)
    figures = f"{mean(moved):.0%} | {max(moved):.0%} | {mean(speeds):.2f} | {min(speeds):.2f}"
    print(f"| {event} | {figures} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run repairs", description=__doc__)
    parser.add_argument("--events", type=int, default=50, help="losses and returns in a row")
    parser.add_argument("--reboots", type=int, default=3, help="random boards that reboot in turn")
    arguments = parser.parse_args()
    if (events := arguments.events) < 1 or not 1 <= arguments.reboots <= 15:
        parser.error("--events must be at least 1, and --reboots from 1 to 15")
    print("| event | new owner, mean | worst | speed, mean | worst |")
    print("|---" * 5 + "|")
    for count in 16, 32, 64:
        report(f"any one of {count} boards leaves", losses(count, range(count)))
    report(f"{events} losses and returns among 16 boards", chain(16, events, seed=0))
    rebooting = Random(0).sample(range(1, 16), arguments.reboots)
    read_bytes, speeds = zip(*reboots(16, rebooting), strict=True)
    print(
        f"\nA reboot of {OFF_S} s among 16 boards reads {min(read_bytes) / 1e9:.1f} to "
        f"{max(read_bytes) / 1e9:.1f} GB, and leaves at least {min(speeds):.2f} of the speed."
    )


if __name__ == "__main__":
    main()
