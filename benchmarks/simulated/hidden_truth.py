"""Compares the speed of simulated households with the best that their true figures allow.

Their devices and links differ from their calibration and probes. Each household runs twice: with
the corrections that real work gives, and without. The exit status is 1 if a bound is missed.
"""

import argparse
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from statistics import mean

from lab.simulation.hidden_truth import Outcome, measure

MEAN_MIN, SHARE_MIN, REACHING_MIN, LAYOUTS_MAX = 0.93, 0.8, 0.9, 4


def report(name: str, speeds: Sequence[float], outcomes: Sequence[Outcome]) -> bool:
    """Print one row, and return whether it keeps the bounds."""
    both = [*zip(speeds, outcomes, strict=True)]
    shares = [min(1, speed / each.best) for speed, each in both]
    single = min((speed / each.best_single for speed, each in both if each.best_single), default=1)
    reaching = sum(share >= SHARE_MIN for share in shares)
    print(f"| {name} | {mean(shares):.3f} | {reaching} | {min(shares):.2f} | {single:.2f} |")
    is_close = mean(shares) >= MEAN_MIN and reaching >= REACHING_MIN * len(shares)
    return is_close and single >= SHARE_MIN


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run hidden_truth", description=__doc__)
    parser.add_argument("--households", type=int, default=100)
    parser.add_argument("--days", type=int, default=10, help="households that run a further day")
    parser.add_argument("--seed", type=int, default=0, help="of the first household")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    arguments, outcomes = parser.parse_args(), []
    if min(arguments.households, arguments.jobs) < 1:
        parser.error("--households and --jobs must be at least 1")
    seeds = range(arguments.seed, arguments.seed + arguments.households)
    with ProcessPoolExecutor(arguments.jobs) as pool:
        runs = pool.map(measure, seeds, (seed < seeds[0] + arguments.days for seed in seeds))
        for seed, outcome in zip(seeds, runs, strict=True):
            outcomes.append(outcome)
            print(f"seed {seed}: {outcome}", file=sys.stderr)
    print(f"| run | mean share of the best | reach {SHARE_MIN} | worst | worst of one device |")
    print("|---" * 5 + "|")
    holds = report("with corrections", [each.corrected for each in outcomes], outcomes)
    report("without", [each.uncorrected for each in outcomes], outcomes)
    if days := [(each.day, each.best) for each in outcomes if each.day]:
        share = mean(min(1, day.tokens_per_s / best) for day, best in days)
        counted = [day.layouts - day.device_retries for day, _ in days]
        print(f"A further day ran at {share:.3f} of the best. New layouts: {counted}")
        print(f"Of these, retries of links: {[day.link_retries for day, _ in days]}")
        print(f"Not counted, retries of devices: {[day.device_retries for day, _ in days]}")
        holds &= max(counted) <= LAYOUTS_MAX
    return 0 if holds else 1


if __name__ == "__main__":
    raise SystemExit(main())
