"""Estimates the cycles of C code on an Arm core, without that core.

The kernels are cross-compiled with the package's flags. qemu-user logs the instructions that they
execute, and llvm-mca schedules a sample of them. The model has no cache misses and no mispredicted
branches, so real cores are slower.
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
from bisect import bisect
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

from coeld.store.tile_formats import TILE_FORMATS

ROOT = Path(__file__).resolve().parents[2]
GCC, OBJDUMP, QEMU = "aarch64-linux-gnu-gcc", "aarch64-linux-gnu-objdump", "qemu-aarch64"
MCA = os.environ.get("LLVM_MCA", "llvm-mca-22")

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
    (r"^(swp|cas|ldadd)\w*\t(\w+), \w+,", r"ldr \2,"),  # atomics, which it cannot schedule
    (r"^ret$", "br x30"),
)


def output(*command: object, stdin: str | None = None) -> str:
    return subprocess.check_output([*map(str, command)], input=stdin, text=True)


class Estimator:
    """Runs a program whose first argument names the kernels, and which calls `trace_mark`."""

    def __init__(self, program: Path, core_name: str) -> None:
        self._program, self._core = program, CORES[core_name]
        self._qemu = QEMU, "-cpu", core_name
        listing = output(OBJDUMP, "-d", "--no-show-raw-insn", program)
        self._code = {int(at, 16): text for at, text in re.findall(r"\n +(\w+):\t(.*)", listing)}
        self._symbols = [(int(at, 16), name) for at, name in re.findall(r"\n(\w+) <(\w+)", listing)]
        self._mark = next(at for at, name in self._symbols if name == "trace_mark")

    def function_at(self, address: int) -> str:
        return self._symbols[bisect(self._symbols, address, key=lambda symbol: symbol[0]) - 1][1]

    def run_plain(self, arguments: Sequence[object]) -> str:
        """Returns what the program prints with the plain C kernels."""
        return output(*self._qemu, self._program, "plain", *arguments)

    def trace(self, arguments: Sequence[object]) -> tuple[str, Sequence[Sequence[int]]]:
        """Returns what the program prints, and the addresses of the instructions that it executes
        from each mark to the next."""
        log = self._program.with_suffix(".log")
        logging = "-d", "op,exec,nochain", "-D", log
        printed = output(*self._qemu, *logging, self._program, self._core.kernels, *arguments)
        traces, blocks, translated = [array("I")], {}, array("I")
        with log.open() as lines:
            for line in lines:
                if line.startswith("Trace"):
                    if translated:
                        blocks[line], translated = translated, array("I")
                    if (block := blocks[line])[0] == self._mark:
                        traces.append(array("I"))
                    traces[-1] += block
                elif line.startswith(" ---- "):  # an instruction of the block that runs next
                    translated.append(int(line.split()[1], 16))
        return printed, traces[1:-1]

    def cycles(self, trace: Sequence[int], windows: int = WINDOWS) -> float:
        sampled = sample(trace, windows)
        source = {address: self._for_mca(self._code[address]) for address in set(sampled)}
        options = "-mtriple=aarch64", "-iterations=1", "-all-views=0", "-summary-view"
        text = "\n".join(source[address] for address in sampled)
        report = output(MCA, *options, *self._core.mca_options, stdin=text)
        per_instruction = int(re.findall(r"Total Cycles: +(\d+)", report)[0]) / len(sampled)
        return len(trace) * max(per_instruction, 1 / self._core.decode_width)

    def _for_mca(self, instruction: str) -> str:
        for pattern, replacement in FOR_MCA + self._core.corrections:
            instruction = re.sub(pattern, replacement, instruction)
        return instruction


def sample(trace: Sequence[int], windows: int) -> Sequence[int]:
    """A window at a random place in each of so many equal parts, so that loops do not alias."""
    part, rng = len(trace) // windows, Random(0)
    if part <= WINDOW:
        return trace
    starts = (i * part + rng.randrange(part - WINDOW) for i in range(windows))
    return [address for start in starts for address in trace[start : start + WINDOW]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--core", choices=CORES, default="cortex-a76")
    sources = {
        "default": ROOT / "coeld/engine/model/native",
        "help": "another version of the kernels",
    }
    parser.add_argument("--sources", type=Path, metavar="DIR", **sources)


@contextmanager
def compiled(main: Path, patterns: Sequence[str], args: argparse.Namespace) -> Iterator[Estimator]:
    """Builds `main` with the core's kernels and the other sources that match `patterns`."""
    if missing := [tool for tool in (GCC, OBJDUMP, QEMU, MCA) if not shutil.which(tool)]:
        packages = "gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user llvm-22"
        sys.exit(f"Not found: {', '.join(missing)}. On Debian: apt install {packages}")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    flags = project["tool"]["setuptools"]["ext-modules"][0]["extra-compile-args"]
    flags += [
        "-fPIC",
        "-fwrapv",
        "-Wno-psabi",
        "-ffunction-sections",
        f"-I{args.sources}/operators",
    ]
    kernels = CORES[args.core].kernels
    unused = {core.kernels for core in CORES.values()} - {kernels}
    linking = [
        "-Wl,--gc-sections,--no-warnings",
        *(f"-Wl,--defsym=coeld_{name}=coeld_plain" for name in unused),
    ]
    patterns = [*patterns, "kernels/plain.c", f"kernels/{kernels}.c"]
    sources = [main, *(path for each in patterns for path in sorted(args.sources.glob(each)))]
    with tempfile.TemporaryDirectory(prefix="coeld-arm-") as folder:
        objects, program = [f"{folder}/{source.stem}.o" for source in sources], Path(folder, "main")
        for source, made in zip(sources, objects, strict=True):
            output(GCC, *flags, "-c", source, "-o", made)
        output(GCC, "-static", *linking, *objects, "-lm", "-o", program)
        yield Estimator(program, args.core)


def format_arguments(name: str) -> tuple[int, ...]:
    """Returns a tiled format as the programs take it."""
    fmt = TILE_FORMATS[name]
    return *fmt.geometry, fmt.zero


def print_header(*cells: str) -> None:
    print(f"\n| {' | '.join(cells)} |\n|{'---|' * len(cells)}")


def print_row(name: str, values: Sequence[float]) -> None:
    print(f"| {name} | {' | '.join(f'{value:.1f}' for value in values)} |", flush=True)
