"""What each fault costs: an encrypted swarm that runs Granite on an emulated network.

Every device has one core of its own, under time dilation (lab/network); all times are virtual.

For each fault a long greedy answer is asked of device-1; in the middle of it the fault begins, and
ends 10 s later where it has an end. A row of the table says

    longest silence   between two pieces of that answer; where its own device dies, until it fails
    aim               what that silence should not exceed; on a slow host, the time to notice the
                      fault plus the time to the first token of a one-page prompt in the same swarm
                      (three times that for a standby on disk, and five times if that dies too)
    whole again       from the end of the fault until every device sees every other one, every
                      expert has an owner and all agree on the routes
    text              whether the answer is that of the undisturbed swarm
    afterwards        whether every device gives that answer again
    verdict           what `coeld status` said before the fault ended; then all must become ready

A standby is in memory ("replica") or has to be read, at least in part, from disk ("disk").
Where parts only move ("moved") the longest silence may be twice the median and 500 ms. The scenes
`group` and `pipeline` kill a device after a short prompt and after 2,000 tokens, the `long-` scenes
after 16,000, on models of their own. Each scene is a swarm of its own.

With --random, schedules of random faults instead, in real time (lab.daemons.chaos). Exit
status 1 if a promise is broken, or if a scene does not come to its end.
"""

import argparse
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.faults import fault_scenes
from benchmarks.faults.long_scenes import LONG_SCENES
from lab.daemons import chaos, driver
from lab.daemons.lab_swarm import ALWAYS
from lab.network import missing

SCENES = fault_scenes.SCENES | LONG_SCENES
COLUMNS = (
    "fault", "what is left", "longest silence", "aim", "whole again", "text", "afterwards",
    "verdict",
)  # fmt: skip


@contextmanager
def scratch(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        yield keep
        return
    with tempfile.TemporaryDirectory(prefix="coeld-faults-") as folder:
        yield Path(folder)


def play(name: str, folder: Path, model: str) -> bool:
    """Whether all promises of a scene were kept."""
    try:
        broken = [row for row in SCENES[name](folder, model) if not row.kept]
    except driver.Failed as exc:
        print(f"{name}: {exc}", file=sys.stderr, flush=True)
        return False
    return not broken


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/faults", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCENES, default=list(SCENES))
    parser.add_argument("--keep", type=Path, help="a folder for logs that stays")
    parser.add_argument("--cuts", action="store_true", help="with swarm.spans = false")
    parser.add_argument("--random", type=int, metavar="N", help="schedules of random faults")
    parser.add_argument(
        "--minutes",
        type=float,
        default=0,
        metavar="M",
        help="with five devices as many such schedules as begin in M minutes; memory stays flat",
    )
    parser.add_argument("--model", default=driver.GRANITE, help="the aims are set for Granite")
    parser.add_argument("--seed", type=int, default=0, help="of the first schedule")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    driver.install(arguments.model)
    if arguments.cuts:
        ALWAYS["swarm"] = "spans = false"
    if arguments.random or arguments.minutes:
        with scratch(arguments.keep) as folder:
            seeds = range(arguments.seed, arguments.seed + (arguments.random or 0))
            try:
                return int(not chaos.report(folder, seeds, arguments.minutes, arguments.model))
            except driver.Failed as exc:
                print(exc, file=sys.stderr)
                return 1
    print(f"| {' | '.join(COLUMNS)} |\n|{'---|' * len(COLUMNS)}", flush=True)
    with scratch(arguments.keep) as folder:
        kept = [play(name, folder / name, arguments.model) for name in arguments.only]
    return int(not all(kept))


if __name__ == "__main__":
    sys.exit(main())
