"""`coeld sim` simulates a swarm in virtual time, with the daemon's decisions and any faults."""

import argparse
import gc
import json
import sys
import time
from pathlib import Path

from rich.console import Console

from coeld.errors import CoeldError
from coeld.swarm.sim.faults import Faults
from coeld.swarm.sim.scenario import Outcome, SimPlan, simulate
from coeld.ui.arguments import integer_in_range
from coeld.ui.commands.status import table_of
from coeld.ui.render.pictures import simulation_timeline

NODES_MAX = 2000
COLD_NODES_MAX = 200
"""Larger swarms start with all members known, since forming takes quadratic time."""
ROWS = (
    ("form_s", "time until all devices knew each other", "{} s"),
    ("settle_s", "time until all agreed on a stable layout", "{} s"),
    ("bytes_per_node_s", "idle gossip sent, mean per device", "{:,} bytes/s"),
    ("bytes_per_node_s_max", "idle gossip sent by the busiest device", "{:,} bytes/s"),
    ("rounds_to_all", "gossip rounds until an update reached all devices", "{}"),
    ("news_s_max", "longest time until an update reached all devices", "{} s"),
    ("crashes", "crashes", "{}"),
    ("detect_s_p50", "time until all detected a silent crash, p50", "{} s"),
    ("detect_s_p99", "time until all detected a silent crash, p99", "{} s"),
    ("detect_reset_s_p50", "time until all detected a crash by TCP reset, p50", "{} s"),
    ("false_suspects", "running devices wrongly suspected", "{}"),
    ("false_dead", "running devices wrongly declared dead", "{}"),
    ("moves", "experts loaded during the faults", "{}"),
    ("heal_s", "time to recover after the last fault", "{} s"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Simulate a swarm in virtual time with the code of the daemon: start-up, idling, gossip,"
        " faults and recovery. The same seed gives the same run. It exits with 1 if a check fails."
    )
    parser.add_argument(
        "--nodes",
        type=integer_in_range(2, NODES_MAX),
        default=100,
        metavar="N",
        help="number of devices (default: %(default)s)",
    )
    parser.add_argument(
        "--seed", type=int, default=1, metavar="S", help="random seed (default: %(default)s)"
    )
    parser.add_argument(
        "--faults",
        default="",
        metavar="LIST",
        help="faults to inject, such as loss=0.05,crash=2. loss, dup, reorder: fraction of "
        "messages; delay: longest delay of a message in seconds; crash: crashes per minute; "
        "partition, asym, slow: fraction of devices that are cut off, cannot send, or stall; "
        "stall: longest stall in seconds; skew: relative error of the clocks",
    )
    parser.add_argument(
        "--minutes",
        type=float,
        default=1.0,
        metavar="M",
        help="simulated minutes of faults (default: 1)",
    )
    parser.add_argument(
        "--engines",
        type=int,
        default=None,
        metavar="E",
        help="devices that run a model (default: 16)",
    )
    parser.add_argument(
        "--cold",
        action="store_true",
        help="let the devices discover each other at the start (slow); "
        f"swarms of up to {COLD_NODES_MAX} devices always do",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--picture", type=Path, metavar="FILE.svg", help="draw the timeline")


def run(arguments: argparse.Namespace) -> int:
    plan = SimPlan(
        arguments.nodes,
        arguments.seed,
        Faults.parse(arguments.faults),
        min(max(arguments.minutes, 0.05), 24 * 60),
        None if arguments.engines is None else max(0, min(arguments.engines, arguments.nodes)),
        acquainted=arguments.nodes > COLD_NODES_MAX and not arguments.cold,
    )
    began = time.monotonic()
    gc.disable()  # millions of objects, hardly a cycle among them: it would take half the time
    try:
        outcome = simulate(plan, show)
    finally:
        gc.enable()
    show("")
    if arguments.picture:
        title = (
            f"coeld sim --nodes {plan.nodes} --seed {plan.seed} --faults {arguments.faults or '-'}"
        )
        try:
            arguments.picture.write_text(simulation_timeline(title, outcome), encoding="utf-8")
        except OSError as exc:
            raise CoeldError(
                f"the picture cannot be written to {arguments.picture}: {exc}"
            ) from exc
    if arguments.json:
        print(json.dumps(outcome.figures))
    else:
        report(outcome, time.monotonic() - began)
    return 1 if outcome.violations else 0


def show(text: str) -> None:
    """Shows the progress in one line that is overwritten."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


def report(outcome: Outcome, wall_s: float) -> None:
    """Prints the outcome as a table."""
    figures = outcome.figures
    console = Console(highlight=False)
    console.print(
        f"{figures['nodes']} devices, seed {figures['seed']}: {figures['virtual_s']} virtual "
        f"seconds in {wall_s:.1f} s"
    )
    table = table_of("", "what", "figure")
    table.columns[1].justify = "right"
    for key, name, form in ROWS:
        value = figures.get(key)
        table.add_row(name, "-" if value is None else form.format(value))
    console.print(table)
    for violation in outcome.violations:
        console.print(f"[bold red]failed check[/]: {violation}", markup=True)
    if not outcome.violations:
        console.print("All checks passed: budgets, routes, coverage, equal views, message rates.")
    console.print(f"SHA-256 of the run: {figures['trace_sha256']}", soft_wrap=True)
