"""Compiles the kernels. They do not use Python's C API, so one wheel of each processor
serves every Python."""

import os
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from sysconfig import get_config_var
from typing import Any

from setuptools import setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

COMPILING = {"bdist_wheel", "build_ext", "dist_info", "editable_wheel"}
"""Commands that compile, or are run for those that do."""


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


class Kernels(build_ext):
    """As many compilers at once as there are cores: file after file takes minutes on a small
    computer."""

    def get_ext_filename(self, fullname: str) -> str:
        return fullname.replace(".", os.sep) + ".so"

    def build_extensions(self) -> None:
        self.force = True  # new sources from an archive can be older than the last build
        compile_files = self.compiler.compile

        def compile_all(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                made = pool.map(lambda source: compile_files([source], **options), sources)
                return [file for files in made for file in files]

        self.compiler.compile = compile_all
        super().build_extensions()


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
