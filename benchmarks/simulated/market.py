"""Compares the auction's outcome with the exact optimum, on small random fleets."""

import argparse
import json
import sys
from pathlib import Path
from statistics import mean

from lab.simulation.market import measure


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run market", description=__doc__)
    parser.add_argument("--instances", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0, help="of the first instance")
    parser.add_argument("--json", type=Path, help="write every instance there")
    arguments = parser.parse_args()
    rows = []
    for seed in range(arguments.seed, arguments.seed + arguments.instances):
        rows.append(measure(seed))
        print(f"\r{len(rows)} of {arguments.instances}", end="", file=sys.stderr, flush=True)
    print(f"\n{len(rows)} fleets; the optimum's price divided by that of")
    outcomes = {
        "the auction": [row.share(row.auction) for row in rows],
        "one bidder": [row.share(bid) for row in rows for bid in row.bids],
    }
    for name, shares in outcomes.items():
        print(f"{name:<12} mean {100 * mean(shares):6.2f} %   worst {100 * min(shares):6.2f} %")
    print(f"the bids differed in {sum(len({*row.bids}) > 1 for row in rows)} fleets")
    print(f"the auction missed the best bid in {sum(row.auction > min(row.bids) for row in rows)}")
    if arguments.json:
        found = [{"seed": seed, **row._asdict()} for seed, row in enumerate(rows, arguments.seed)]
        arguments.json.write_text(json.dumps(found, indent=1))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
