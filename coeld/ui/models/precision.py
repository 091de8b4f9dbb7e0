"""Parses and checks the precision options of `coeld model add`, and prints `--report`.

The report compares the widths chosen within a budget with uniform widths, in a table, and draws
the expected error against the size.
"""

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from coeld.errors import BadRequest
from coeld.importing.install_options import BUDGET_WIDTHS, read_calibration_text
from coeld.settings.text_files import size_bytes
from coeld.ui.arguments import integer_in_range
from coeld.ui.commands.status import table_of
from coeld.units import size_text

if TYPE_CHECKING:
    from coeld.importing.quantize.allocation import Allocation, WidthPlan


def add_precision_arguments(add: argparse.ArgumentParser) -> None:
    add.add_argument(
        "--bits",
        type=int,
        choices=(8, 4, 3, 2, 32),
        help="bits per expert weight; 32 for float32 (default: as the source is quantized, else 8)",
    )
    add.add_argument(
        "--trunk-bits",
        type=int,
        choices=(8, 6, 5, 4, 32),
        help="bits per attention weight (default: 8; without --bits, as the source is quantized)",
    )
    add.add_argument(
        "--slices",
        type=integer_in_range(),
        metavar="N",
        help="slices per expert (default: by size)",
    )
    group = add.add_argument_group("mixed precision")
    group.add_argument(
        "--budget",
        type=size,
        metavar="SIZE",
        help="total size of the weights, such as 900MB; important experts get more bits",
    )
    group.add_argument(
        "--calibrate", type=Path, metavar="FILE", help="calibration text for --budget"
    )
    group.add_argument(
        "--report",
        type=Path,
        metavar="FILE.svg",
        nargs="?",
        const=Path(),
        help="print a table of sizes and expected errors, and draw it (default: NAME.svg)",
    )


def size(text: str) -> int:
    """Parses a size into bytes. Raises ArgumentTypeError, which argparse shows."""
    try:
        return size_bytes(text)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(str(exc)) from None


def has_precision_arguments(args: argparse.Namespace) -> bool:
    """Returns whether any precision option was given."""
    values = (args.bits, args.trunk_bits, args.slices, args.budget, args.calibrate, args.report)
    return any(value is not None for value in values)


def check_precision_arguments(args: argparse.Namespace) -> None:
    """Refuses or warns about the options before anything is fetched. Raises BadRequest."""
    if args.budget is None and (args.calibrate or args.report):
        raise BadRequest("--calibrate and --report go with --budget: add it, with a size.")
    if args.budget is not None and args.calibrate is None:
        raise BadRequest("--budget needs --calibrate FILE: a text like those the model is for.")
    if args.budget is not None and args.bits is not None:
        raise BadRequest(
            "--bits gives all experts one width, --budget chooses one for each: not both."
        )
    if args.calibrate is not None:
        read_calibration_text(args.calibrate)
    if args.bits == 2:
        print(
            "warning: --bits 2 ruined Granite 3.1 1B: its perplexity rose from 9 to 200. Use "
            "--bits 3, or a published GGUF file: coeld model add ORG/NAME-GGUF:Q2_K",
            file=sys.stderr,
        )
    if args.trunk_bits == 4:
        print(
            "warning: --trunk-bits 4 costs much accuracy; 5 and 6 save nearly as much memory.",
            file=sys.stderr,
        )


def report_allocation(allocation: "Allocation", chosen: "WidthPlan", name: str, path: Path) -> None:
    from rich.console import Console

    from coeld.ui.render.pictures import error_over_size

    possible = [bits for bits in BUDGET_WIDTHS if bits in allocation.sizes]
    uniform = {f"uniform {bits} bits": allocation.uniform(bits) for bits in possible}
    same = {
        f"mixed, as large as {label}": allocation.fit(plan.bytes)
        for label, plan in uniform.items()
        if plan.mean_bits in (4, 3)
    }
    title = f"{name}: expected divergence (KL) from exact experts, nats per token"
    headings = "experts", "weights", "mean bits", "expected KL", "8 / 4 / 3 / 2 bits"
    table = table_of(title, *headings)
    for column in table.columns[1:]:
        column.justify = "right"
    for label, plan in {**uniform, **same, "mixed, chosen": chosen}.items():
        widths = [bits for row in plan.table for bits in row]
        table.add_row(
            label,
            size_text(plan.bytes),
            f"{plan.mean_bits:.2f}",
            f"{plan.error:.4g}",
            " / ".join(str(widths.count(bits)) for bits in BUDGET_WIDTHS),
        )
    Console().print(table)
    path.write_text(error_over_size(name, allocation.curve(), uniform, chosen), "utf-8")
    print(f"picture: {path}")
