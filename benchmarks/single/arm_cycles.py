"""Estimated speed of the Arm kernels on one core, from a pipeline model. Not a measurement.

arm_model.py has the method. Every result is also compared with that of the plain C kernels.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.single.arm_model import (
    Estimator,
    add_arguments,
    compiled,
    format_arguments,
    print_header,
    print_row,
)
from coeld.store.tile_formats import TILE_FORMATS

ROWS, COLUMNS = 128, 2048
"""One task of an expert of Qwen3-30B-A3B."""
HEAD_DIM, KEYS = 128, 256
QUERIES = {"decode, 4 heads per KV head": 4, "decode, 8 heads per KV head": 8, "prefill": 48}
ROW_MAJOR = {"8-bit": (8, 128), "4-bit": (4, 128), "bfloat16": (32, 16)}
"""Bits and block of the formats that are not tiled."""
DEFAULT_FORMATS = "Q2_K", "Q3_K", "Q4_0", "Q4_K", "IQ4_XS", "Q6_K", "Q8_0", *ROW_MAJOR


def kernel_cycles(estimator: Estimator, *arguments: object) -> float:
    """Estimates the cycles of the kernel that arm_cycles.c runs for these arguments."""
    checksum, (trace,) = estimator.trace(arguments)
    if checksum != estimator.run_plain(arguments):
        sys.exit(f"The result of {arguments} differs from that of the plain C kernels.")
    return estimator.cycles(trace)


def product_arguments(name: str, tokens: int) -> tuple[object, ...]:
    if name in ROW_MAJOR:
        return "row-major", tokens, ROWS, COLUMNS, *ROW_MAJOR[name]
    return "tiled", tokens, ROWS, COLUMNS, *format_arguments(name)


def print_tables(estimator: Estimator, formats: Sequence[str], tokens: Sequence[int]) -> None:
    print_header("multiply-adds per cycle, by tokens", *map(str, tokens))
    for name in formats:
        cycles = {n: kernel_cycles(estimator, *product_arguments(name, n)) for n in tokens}
        print_row(name, [n * ROWS * COLUMNS / cycles[n] for n in tokens])
    print_header("attention, cycles per query head and key", "16-bit KV", "8-bit KV")
    for name, queries in QUERIES.items():
        both = (kernel_cycles(estimator, "attention", queries, HEAD_DIM, bits) for bits in (16, 8))
        print_row(name, [cycles / queries / KEYS for cycles in both])


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run arm_cycles", description=__doc__)
    add_arguments(parser)
    formats = {
        "choices": [*TILE_FORMATS, *ROW_MAJOR],
        "default": DEFAULT_FORMATS,
        "metavar": "FORMAT",
    }
    parser.add_argument("--formats", nargs="*", **formats)
    parser.add_argument("--tokens", nargs="+", type=int, default=(1, 8, 128))
    args = parser.parse_args()
    with compiled(Path(__file__).with_suffix(".c"), ["operators/tiles.c"], args) as estimator:
        print(f"One {args.core} core, all data in cache. Estimates, not measurements.")
        print_tables(estimator, args.formats, args.tokens)


if __name__ == "__main__":
    main()
