"""What each fault costs: encrypted swarms on an emulated network.

Usually the scenes run side by side on a small generated model, with one scene on Granite and one
after 16,000 tokens. With --full they run one at a time on Granite, with all those of 16,000 tokens.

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
until the error if the entry dies. After a plain kill or stop it must be under half the time that
the swarm took to form. With --full, a second table has its medians by role.

The exit status is 1 if a row fails, or if a scene does not come to its end.
"""

import argparse
import multiprocessing
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.faults import fault_scenes
from benchmarks.faults.fault_bench import COLUMNS, Role, Row
from benchmarks.faults.four_chats import four_chats
from benchmarks.faults.long_scenes import LONG_SCENES, spill_turns
from benchmarks.faults.scratch import scratch, use_model
from coeld.store.store import default_store
from lab.daemons import driver, lab_swarm
from lab.daemons.agents import Daemon
from lab.models import small_moe
from lab.network import missing
from lab.sizes import sized

TRAINED_SCENE, USUAL_LONG_SCENE = "four-chats", "spill-group-qwen3.6"
SCENES = {**LONG_SCENES, TRAINED_SCENE: four_chats, **fault_scenes.SCENES, "spill": spill_turns}
USUAL = [name for name in SCENES if name == USUAL_LONG_SCENE or name not in LONG_SCENES]
STORE = default_store()


def print_cells(*cells: str, is_header: bool = False) -> None:
    driver.print_now(f"| {' | '.join(cells)} |" + f"\n|{'---|' * len(cells)}" * is_header)


def model_of(scene: str, arguments: argparse.Namespace) -> str:
    """Return "" for a scene that makes its own."""
    usual = driver.GRANITE if arguments.full or scene == TRAINED_SCENE else small_moe.NAME
    return "" if scene in LONG_SCENES else arguments.model or usual


def play(arguments: argparse.Namespace, name: str) -> tuple[bool, list[Row]]:
    """Return whether a scene has passed, and its rows."""
    os.environ["COELD_STORE"], Daemon.is_steady = str(STORE), False
    rows, began_s = list[Row](), time.monotonic()
    try:
        with scratch(arguments.keep and arguments.keep / name) as folder:
            if model := model_of(name, arguments):
                use_model(model, folder)
            for row in SCENES[name](folder, model):
                rows.append(row)
                print_cells(name, *row.cells())
                if row.problems:
                    print(*row.findings, sep="\n", file=sys.stderr)
            if failed := sum(bool(row.problems) for row in rows):
                raise driver.Failed(f"{failed} of {len(rows)} rows")
    except driver.Failed as exc:
        print_cells(name, *[""] * (len(COLUMNS) - 2), f"FAILED: {exc}")
        return False, rows
    print(f"{name} took {time.monotonic() - began_s:.0f} s.", file=sys.stderr)
    return True, rows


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
    parser.add_argument("--only", nargs="+", choices=SCENES)
    parser.add_argument("--full", action="store_true", default=sized(False, True))
    parser.add_argument("--jobs", type=int, help="scenes side by side; usually one per core")
    parser.add_argument("--keep", type=Path, help="a folder for logs that stays")
    parser.add_argument("--model", help="the scenes are sized for Granite")
    parser.add_argument("--seed", type=int, default=0, help="of the node ids")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    Daemon.id_seed = arguments.seed
    names, began_s = arguments.only or ([*SCENES] if arguments.full else USUAL), time.monotonic()
    if any(model_of(name, arguments) != small_moe.NAME for name in names):
        lab_swarm.calibration(1)  # measured once, before any scene loads the host
    print_cells(*COLUMNS, is_header=True)
    jobs = arguments.jobs or (1 if arguments.full else len(os.sched_getaffinity(0)))
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        results = pool.map(partial(play, arguments), names, chunksize=1)
    if arguments.full:
        print_medians([row for _, rows in results for row in rows])
    failed = [name for name, (has_passed, _) in zip(names, results, strict=True) if not has_passed]
    result = f"Failed: {' '.join(failed)}" if failed else "All scenes passed"
    print(f"\n{result} ({(time.monotonic() - began_s) / 60:.1f} minutes).")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
