"""Builds and runs test programs in C. Objects are cached beside those of setup.py."""

import hashlib
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
KERNELS = ROOT / "coeld/engine/model/native/kernels"
OPERATORS = KERNELS.with_name("operators")
OBJECTS = ROOT / (os.environ.get("COELD_BUILD_CACHE") or "build/objects") / "tests"
UNUSED_S_MAX = 30 * 24 * 3600
FLAGS = "-O2", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math"
ARM_GCC = "aarch64-linux-gnu-gcc"
HANG_S = 120


def run(*command: object, timeout_s: float | None = None) -> str:
    return subprocess.check_output([*map(str, command)], text=True, timeout=timeout_s)


def numbers(*command: object) -> list[int]:
    return [*map(int, run(*command, timeout_s=HANG_S).split())]


def build(
    target: Path, *inputs: str | Path, compiler: str = "gcc", flags: Sequence[str] = ()
) -> Path:
    """Link C sources and libraries."""
    command = [compiler, *FLAGS, *flags]
    files = [_compiled(command, one) if one.suffix == ".c" else one for one in map(Path, inputs)]
    static = ["-static"] if compiler == ARM_GCC else []
    run(*command, *static, *files, "-o", target, "-pthread", "-ldl", "-lm")
    return target


def _compiled(command: list[str], source: Path) -> Path:
    """Find the object by content. The raw source counts too, for a sanitizer's line numbers."""
    full = *command, f"-I{KERNELS}", f"-I{OPERATORS}", source
    key = command, run(command[0], "--version"), source.read_text(), run(*full, "-E", "-P")
    target = OBJECTS / f"{source.stem}-{hashlib.sha256(repr(key).encode()).hexdigest()}.o"
    if not target.exists():
        OBJECTS.mkdir(parents=True, exist_ok=True)
        for old in OBJECTS.glob(f"{source.stem}-*.o"):
            if time.time() - old.stat().st_mtime > UNUSED_S_MAX:
                old.unlink()
        partial = OBJECTS / f"{os.getpid()}.partial"
        run(*full, "-c", "-o", partial)
        partial.replace(target)
    target.touch()
    return target
