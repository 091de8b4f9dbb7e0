"""Estimated speed of the Arm kernels on one core, from a pipeline model. Not a measurement.

The kernels are cross-compiled with the package's flags. qemu-user logs the instructions that they
execute, and llvm-mca schedules a sample of them. The model has no cache misses and no mispredicted
branches, so real cores are slower. Every result is also compared with that of the plain C kernels.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from coeld.store.tile_formats import TILE_FORMATS

ROOT = Path(__file__).resolve().parents[2]
GCC, OBJDUMP, QEMU = "aarch64-linux-gnu-gcc", "aarch64-linux-gnu-objdump", "qemu-aarch64"
MCA = os.environ.get("LLVM_MCA", "llvm-mca-22")

ROWS, COLUMNS = 128, 2048
"""One task of an expert of Qwen3-30B-A3B."""
HEAD_DIM, KEYS = 128, 256
QUERIES = {"decode, 4 heads per KV head": 4, "decode, 8 heads per KV head": 8, "prefill": 48}
ROW_MAJOR = {"8-bit": (8, 128), "4-bit": (4, 128), "bfloat16": (32, 16)}
"""Bits and block of the formats that are not tiled."""
DEFAULT_FORMATS = "Q2_K", "Q3_K", "Q4_0", "Q4_K", "IQ4_XS", "Q6_K", "Q8_0", *ROW_MAJOR
WINDOWS, WINDOW = 100, 800
"""A longer trace is sampled in so many windows of so many instructions."""


@dataclass(frozen=True)
class Core:
    kernels: str
    mca_options: tuple[str, ...]
    decode_width: int
    """Instructions per cycle at most: llvm-mca does not model the front end."""
    corrections: tuple[tuple[str, str], ...] = ()
    """Instructions that the model has wrong, and others that it times as they should be."""


CORES = {
    # The Neoverse N1 is the A76's server version; LLVM models "cortex-a76" as an A57. Its N1 lacks
    # accumulator forwarding, and takes a multiplication of bytes for as cheap as an addition.
    "cortex-a76": Core(
        "dotprod",
        ("-mcpu=neoverse-n1", "-dispatch=8"),
        4,
        (
            (r"^fml[as]\t(v\d+)\S+ (v\d+)\S+ (v\d+).*", r"sdot \1.4s, \2.16b, \3.16b"),
            (r"^([su]?)ml[as](l?2?\tv)", r"\1mul\2"),
            (r"^mul\t(v\d+).16b, (v\d+).16b, (v\d+).16b", r"mul \1.4s, \2.4s, \3.4s"),
        ),
    ),
    "cortex-a72": Core("neon", ("-mcpu=cortex-a72", "-dispatch=5"), 3),
}
FOR_MCA = (
    (r"\s*//.*", ""),
    (r"[0-9a-f]+ <.*>", "."),  # an address
    (r"^bl(r?\t)", r"b\1"),  # llvm-mca charges 100 cycles for a call
    (r"^ret$", "br x30"),
)


def output(*command: object, stdin: str | None = None) -> str:
    return subprocess.check_output([*map(str, command)], input=stdin, text=True)


def build(native: Path, kernels: str, program: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    flags = project["tool"]["setuptools"]["ext-modules"][0]["extra-compile-args"]
    flags += ["-fPIC", "-fwrapv", "-Wno-psabi", "-static", f"-I{native}/operators"]
    unused = {core.kernels for core in CORES.values()} - {kernels}
    flags += [f"-Wl,--defsym=coeld_{name}=coeld_plain" for name in unused]
    names = "kernels/plain.c", "operators/tiles.c", f"kernels/{kernels}.c"
    sources = [native / name for name in names]
    output(GCC, *flags, Path(__file__).with_suffix(".c"), *sources, "-lm", "-o", program)


class Estimator:
    def __init__(self, program: Path, core_name: str) -> None:
        self._program, self._core = program, CORES[core_name]
        self._qemu = QEMU, "-cpu", core_name
        listing = output(OBJDUMP, "-d", "--no-show-raw-insn", program)
        self._code = {int(at, 16): text for at, text in re.findall(r"\n +(\w+):\t(.*)", listing)}
        self._mark = int(re.findall(r"\n(\w+) <trace_mark>:", listing)[0], 16)

    def cycles(self, *arguments: object) -> float:
        """Estimates the cycles of the kernel that arm_cycles.c runs for these arguments."""
        trace = self._trace(arguments)
        sampled = sample(trace)
        source = {address: self._for_mca(self._code[address]) for address in set(sampled)}
        options = "-mtriple=aarch64", "-iterations=1", "-all-views=0", "-summary-view"
        text = "\n".join(source[address] for address in sampled)
        report = output(MCA, *options, *self._core.mca_options, stdin=text)
        per_instruction = int(re.findall(r"Total Cycles: +(\d+)", report)[0]) / len(sampled)
        return len(trace) * max(per_instruction, 1 / self._core.decode_width)

    def _trace(self, arguments: Sequence[object]) -> Sequence[int]:
        """The addresses of the instructions that are executed between the marks."""
        log = self._program.with_suffix(".log")
        logging = "-d", "op,exec,nochain", "-D", log
        checksum = output(*self._qemu, *logging, self._program, self._core.kernels, *arguments)
        if checksum != output(*self._qemu, self._program, "plain", *arguments):
            sys.exit(f"The result of {arguments} differs from that of the plain C kernels.")
        trace, blocks, translated = array("Q"), {}, array("Q")
        with log.open() as lines:
            for line in lines:
                if line.startswith(" ---- "):  # an instruction of the block that runs next
                    translated.append(int(line.split()[1], 16))
                elif line.startswith("Trace"):
                    start = int(line.split("/")[1], 16)
                    if translated:
                        blocks[start], translated = translated, array("Q")
                    trace += blocks[start]
        first = trace.index(self._mark) + 1
        return trace[first : trace.index(self._mark, first)]

    def _for_mca(self, instruction: str) -> str:
        for pattern, replacement in FOR_MCA + self._core.corrections:
            instruction = re.sub(pattern, replacement, instruction)
        return instruction


def sample(trace: Sequence[int]) -> Sequence[int]:
    """A window at a random place in each of WINDOWS equal parts, so that loops do not alias."""
    part, rng = len(trace) // WINDOWS, Random(0)
    if part <= WINDOW:
        return trace
    starts = (i * part + rng.randrange(part - WINDOW) for i in range(WINDOWS))
    return [address for start in starts for address in trace[start : start + WINDOW]]


def product_arguments(name: str, tokens: int) -> tuple[object, ...]:
    if name in ROW_MAJOR:
        return "row-major", tokens, ROWS, COLUMNS, *ROW_MAJOR[name]
    fmt = TILE_FORMATS[name]
    geometry = fmt.bits, fmt.group, fmt.scales, fmt.minimums, fmt.table_bits
    return "tiled", tokens, ROWS, COLUMNS, *map(int, geometry), fmt.zero


def print_header(*cells: str) -> None:
    print(f"\n| {' | '.join(cells)} |\n|{'---|' * len(cells)}")


def print_row(name: str, values: Sequence[float]) -> None:
    print(f"| {name} | {' | '.join(f'{value:.1f}' for value in values)} |", flush=True)


def print_tables(estimator: Estimator, formats: Sequence[str], tokens: Sequence[int]) -> None:
    print_header("multiply-adds per cycle, by tokens", *map(str, tokens))
    for name in formats:
        cycles = {n: estimator.cycles(*product_arguments(name, n)) for n in tokens}
        print_row(name, [n * ROWS * COLUMNS / cycles[n] for n in tokens])
    print_header("attention, cycles per query head and key", "16-bit KV", "8-bit KV")
    for name, queries in QUERIES.items():
        both = (estimator.cycles("attention", queries, HEAD_DIM, bits) for bits in (16, 8))
        print_row(name, [cycles / queries / KEYS for cycles in both])


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run arm_cycles", description=__doc__)
    parser.add_argument("--core", choices=CORES, default="cortex-a76")
    formats = {
        "choices": [*TILE_FORMATS, *ROW_MAJOR],
        "default": DEFAULT_FORMATS,
        "metavar": "FORMAT",
    }
    parser.add_argument("--formats", nargs="*", **formats)
    parser.add_argument("--tokens", nargs="+", type=int, default=(1, 8, 128))
    sources = {"default": ROOT / "coeld/engine/native", "help": "another version of the kernels"}
    parser.add_argument("--sources", type=Path, metavar="DIR", **sources)
    args = parser.parse_args()
    if missing := [tool for tool in (GCC, OBJDUMP, QEMU, MCA) if not shutil.which(tool)]:
        packages = "gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user llvm-22"
        sys.exit(f"Not found: {', '.join(missing)}. On Debian: apt install {packages}")
    with tempfile.TemporaryDirectory(prefix="coeld-arm-cycles-") as folder:
        program = Path(folder) / "kernels"
        build(args.sources, CORES[args.core].kernels, program)
        print(f"One {args.core} core, all data in cache. Estimates, not measurements.")
        print_tables(Estimator(program, args.core), args.formats, args.tokens)


if __name__ == "__main__":
    main()
