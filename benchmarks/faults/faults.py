"""What each fault costs: an encrypted swarm that runs Granite on an emulated network.

Every device has one core of its own, under time dilation (lab/network); all times are virtual.

Each scene is a swarm of its own, with seeded node ids. A fault begins in the middle of a greedy
answer, and hits the device that has a given role in it. It lasts until the answer has resumed, and
then until gossip has given the victim up, or for 10 s. A row passes if the text is that of the
undisturbed swarm, every device repeats it and becomes ready, and these counts keep their limits:

    tokens again    in the longest replay; at most a KV page, or two with recurrent layers
    deadlines       that the answer waited for in sequence; none after a kill, one after silence
    disk MB         until the answer resumed; at most twice what only the victim had in memory
    others blamed   healthy devices that another healthy one has excluded; none

A scene says where its limits differ. The pause is the longest gap between two pieces, or the time
until the error if the entry dies. It decides nothing; a second table has its medians by role.

The exit status is 1 if a row fails, or if a scene does not come to its end.
"""

import argparse
import signal
import sys
import time
from pathlib import Path
from statistics import median

from benchmarks.faults import fault_scenes
from benchmarks.faults.fault_bench import COLUMNS, Role, Row
from benchmarks.faults.long_scenes import LONG_SCENES
from benchmarks.faults.scratch import scratch
from lab.daemons import driver
from lab.daemons.agents import Daemon
from lab.network import missing

SCENES = fault_scenes.SCENES | LONG_SCENES


def print_cells(*cells: str, is_header: bool = False) -> None:
    driver.print_now(f"| {' | '.join(cells)} |" + f"\n|{'---|' * len(cells)}" * is_header)


def play(name: str, folder: Path, model: str, rows: list[Row]) -> bool:
    """Add a scene's rows to `rows`, and return whether it has passed."""
    first = len(rows)
    try:
        for row in SCENES[name](folder, model):
            rows.append(row)
            print_cells(name, *row.cells())
            if row.problems:
                print(*row.findings, sep="\n", file=sys.stderr)
    except driver.Failed as exc:
        print_cells(name, *[""] * (len(COLUMNS) - 2), f"FAILED: {exc}")
        return False
    return not any(row.problems for row in rows[first:])


def print_medians(rows: list[Row]) -> None:
    def cell(role: Role, is_silent: bool) -> str:
        found = [r.pause_s for r in rows if (r.role, r.is_silent) == (role, is_silent)]
        return f"{median(found):.2f} s; {max(found):.2f} s ({len(found)})" if found else ""

    print("\nPauses: the median; the longest (the number of faults)\n")
    print_cells("victim", "killed or stopped", "frozen or cut off", is_header=True)
    for role in Role:
        print_cells(role, cell(role, False), cell(role, True))


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/faults", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCENES, default=list(SCENES))
    parser.add_argument("--keep", type=Path, help="a folder for logs that stays")
    parser.add_argument("--model", default=driver.GRANITE, help="the scenes are sized for Granite")
    parser.add_argument("--seed", type=int, default=0, help="of the node ids")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    driver.install(arguments.model)
    Daemon.id_seed = arguments.seed
    print_cells(*COLUMNS, is_header=True)
    rows, began_s = list[Row](), time.monotonic()
    with scratch(arguments.keep) as folder:
        failed = [
            name for name in arguments.only if not play(name, folder / name, arguments.model, rows)
        ]
    print_medians(rows)
    result = f"Failed: {' '.join(failed)}" if failed else "All scenes passed"
    print(f"\n{result} ({(time.monotonic() - began_s) / 60:.1f} minutes).")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
