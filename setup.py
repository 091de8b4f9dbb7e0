"""Compiles the kernels. They do not use Python's C API, so one wheel of each processor
serves every Python.

A wheel has the kernels of every instruction set. In a checkout, COELD_BUILD_KERNELS=host builds
only those that this machine would choose, and `none` leaves them to `build_ext --inplace`.
"""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from sysconfig import get_config_var
from typing import Any

from setuptools import setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

COMPILING = {"bdist_wheel", "build_ext", "dist_info", "editable_wheel"}
"""Commands that compile, or are run for those that do."""
OBJECTS = Path(os.environ.get("COELD_BUILD_CACHE") or "build/objects")
KEPT_S = 24 * 3600
"""An object stays this long after its last use: another clone may be about to link it."""
VARIANTS = {
    "vnni": {"avx512_vnni", "avx512vl"},
    "avx512": {"avx512vl"},
    "avxvnni": {"avx_vnni"},
    "avx2": {"avx2", "f16c", "fma"},
    "dotprod": {"asimddp"},
    "neon": {"asimd"},
}
"""The flags in /proc/cpuinfo that each needs, in the order of `coeld_processors`."""


def require_compiler() -> None:
    """Before anything else is printed: what a missing compiler says is drowned in it."""
    compiler = shlex.split(os.environ.get("CC") or get_config_var("CC") or "cc")
    command = [*compiler, "-fsyntax-only", "-x", "c", "-"]
    try:
        subprocess.run(command, input=b"#include <math.h>", capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        raise SystemExit(
            "coeld is built from source here, which takes a C compiler: install one (apt install "
            "gcc libc6-dev), or install a wheel of coeld, which needs none."
        ) from None


def unused_variants() -> set[str]:
    """Return the variants that this machine does not run, or none if that is unknown."""
    flags = set(Path("/proc/cpuinfo").read_text().split())
    for name, needed in VARIANTS.items():
        if needed <= flags:
            return VARIANTS.keys() - ({name, "avx2"} if name == "avx512" else {name})
    return set()


def compile_cached(command: list[str], source: str) -> str:
    """Return the object file of a source. It is found by content, since new sources from an archive
    can be older than the last build."""

    def output(*arguments: str) -> bytes:
        done = subprocess.run([*command, *arguments], stdout=subprocess.PIPE, check=False)
        if done.returncode:
            raise SystemExit(f"{source} could not be compiled.")
        return done.stdout

    toolchain = hashlib.sha256(shlex.join(command).encode() + output("--version")).hexdigest()
    folder = OBJECTS / toolchain[:16] / source
    target = folder / f"{hashlib.sha256(output('-E', '-P', source)).hexdigest()}.o"
    if not target.exists():
        folder.mkdir(parents=True, exist_ok=True)
        for other in folder.glob("*.o"):
            with suppress(FileNotFoundError):
                if time.time() - other.stat().st_mtime > KEPT_S:
                    other.unlink()
        partial = folder / f"{os.getpid()}.partial"
        output("-c", source, "-o", str(partial))
        with partial.open("rb") as file:
            os.fsync(file.fileno())
        partial.replace(target)
    target.touch()
    return str(target)


class Kernels(build_ext):
    """Compiles the files that have changed, on all cores."""

    def get_ext_filename(self, fullname: str) -> str:
        return fullname.replace(".", os.sep) + ".so"

    def run(self) -> None:
        wanted = os.environ.get("COELD_BUILD_KERNELS") if self.inplace else "all"
        self._omitted = unused_variants() if wanted == "host" else set()
        if wanted != "none":
            super().run()

    def build_extensions(self) -> None:
        self.force = True  # `compile_cached` decides what has changed
        self.compiler.compile = self._compile
        super().build_extensions()

    def _compile(self, sources: list[str], extra_postargs: list[str], **_: Any) -> list[str]:
        command = [*self.compiler.compiler_so, *extra_postargs]
        sources = [source for source in sources if Path(source).stem not in self._omitted]
        slowest_first = sorted(sources, key=lambda source: Path(source).stem not in VARIANTS)
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            jobs = {each: pool.submit(compile_cached, command, each) for each in slowest_first}
        return [jobs[source].result() for source in sources]


class Wheel(bdist_wheel):
    def run(self) -> None:
        """Nothing of an earlier build may enter the wheel."""
        shutil.rmtree(self.get_finalized_command("build").build_lib, ignore_errors=True)
        super().run()

    def get_tag(self) -> tuple[str, str, str]:
        return "py3", "none", super().get_tag()[2]


if COMPILING & set(sys.argv):
    require_compiler()
setup(cmdclass={"build_ext": Kernels, "bdist_wheel": Wheel})
