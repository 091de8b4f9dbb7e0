"""Runs 16 simulated boards for a week, with users who come and go, reboots and one power cut.

A simulated question fails only with its entry. A real one also fails if it stands still for too
long, so that time has a bound. The exit status is 1 if a bound is missed.
"""

import argparse
from collections.abc import Iterator
from typing import NamedTuple

from coeld.settings.engine import EngineSettings
from lab.simulation.fleets import granite, qwen
from lab.simulation.week import Day, live


class Bounds(NamedTuple):
    day_gb: float
    day_layouts: int
    power_cut_gb: float
    power_cut_layouts: int


MODELS = {"granite": (granite, Bounds(90, 20, 30, 50)), "30b": (qwen, Bounds(150, 20, 80, 50))}
STALLED_AFTER_CUT_S_MAX = 300
"""Meanwhile the boards start and load, and a real request waits as long as that makes progress."""
COLUMNS = (
    *("model", "day", "answers", "lost with their entry", "tok/s", "longest stall, s"),
    *("GB read", "layouts", "GB after each reboot"),
)


def missed(day: Day, bounds: Bounds) -> Iterator[str]:
    cut = day.power_cut
    for what, found, most in (
        ("GB read", day.usual.read_bytes / 1e9, bounds.day_gb),
        ("layouts", day.usual.layouts, bounds.day_layouts),
        ("seconds of stall", day.stalled_s, EngineSettings().patience_s),
        ("GB read after the power cut", cut.read_bytes / 1e9, bounds.power_cut_gb),
        ("layouts after the power cut", cut.layouts, bounds.power_cut_layouts),
        ("seconds of stall after the power cut", day.stalled_after_cut_s, STALLED_AFTER_CUT_S_MAX),
        ("questions and burst replicas left at midnight", day.left_over, 0),
    ):
        if found > most:
            yield f"{what}: {found:.0f}, and the bound is {most:.0f}"


def rows(name: str, number: int, day: Day) -> Iterator[tuple[object, ...]]:
    reboots = ", ".join(f"{each.read_bytes / 1e9:.1f}" for each in day.reboots)
    answers = day.answered, day.failed, f"{day.tokens_per_s:.1f}", round(day.stalled_s)
    yield name, number, *answers, round(day.usual.read_bytes / 1e9), day.usual.layouts, reboots
    if (cut := day.power_cut).read_bytes:
        cost = round(day.stalled_after_cut_s), round(cut.read_bytes / 1e9), cut.layouts
        yield name, "power cut", "", "", "", *cost, ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run week", description=__doc__)
    parser.add_argument("--days", type=int, default=7)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--seed", type=int, default=0)
    arguments, faults = parser.parse_args(), []
    if arguments.days < 1:
        parser.error("--days must be at least 1")
    print("|", " | ".join(COLUMNS), "|")
    print("|---" * len(COLUMNS) + "|")
    for name in arguments.models:
        demand, bounds = MODELS[name]
        for number, day in enumerate(live(demand(), arguments.seed, arguments.days), 1):
            for row in rows(name, number, day):
                print("|", " | ".join(map(str, row)), "|", flush=True)
            faults += (f"{name}, day {number}: {each}" for each in missed(day, bounds))
    print("\n".join(faults) or "All bounds hold.")
    return 1 if faults else 0


if __name__ == "__main__":
    raise SystemExit(main())
