"""Building and installing in a checkout, with one-line kernels in place of the real ones."""

import os
import re
import shutil
import socket
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from coeld.engine.model import native
from lab.installing.machine import ROOT

VARIANTS = "vnni", "avx512", "avxvnni", "avx2", "dotprod", "neon"
PROJECT = """
[project]
name = "sample"
version = "1"
[tool.setuptools]
packages = []
ext-modules = [{{name = "sample", sources = {}, extra-compile-args = ["-O1"]}}]
"""


def build(folder: Path, *options: str) -> set[str]:
    """Returns the sources that were compiled."""
    before = {*folder.rglob("*.o")}
    command = sys.executable, ROOT / "setup.py", "--quiet", "build_ext", *options
    env = os.environ | {"COELD_BUILD_KERNELS": "host", "COELD_BUILD_CACHE": ""}
    subprocess.run(command, cwd=folder, env=env, check=True)
    return {file.parent.stem for file in {*folder.rglob("*.o")} - before}


def test_a_checkout_compiles_its_own_variant_and_then_only_what_is_new(tmp_path) -> None:
    if int(version("setuptools").partition(".")[0]) < 77:  # importing it would affect other tests
        pytest.skip("setuptools is too old")
    names = "plain", *VARIANTS
    (tmp_path / "pyproject.toml").write_text(PROJECT.format([f"{name}.c" for name in names]))
    for name in names:
        (tmp_path / f"{name}.c").write_text(f'#include "{name}.h"')
        (tmp_path / f"{name}.h").write_text(f"int {name} = 1;")
    best = next(filter(native.use, VARIANTS))
    native.use(None)
    own = {"plain", best, "avx2" if best == "avx512" else best}
    assert build(tmp_path, "--inplace") == own
    (tmp_path / "plain.h").write_text("int plain = 2;")
    os.utime(tmp_path / "plain.h", (0, 0))
    assert build(tmp_path) == {"plain"} | {*VARIANTS} - own  # as for a wheel


@pytest.mark.slow
def test_a_half_made_environment_is_repaired_and_a_missing_network_is_explained(tmp_path) -> None:
    for name in "scripts/install.py", "pyproject.toml", "coeld/constraints.txt":
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / ".venv"], check=True)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        index = f"http://127.0.0.1:{refusing.getsockname()[1]}"
        env = {"PATH": os.environ["PATH"], "PIP_CONFIG_FILE": os.devnull, "PIP_INDEX_URL": index}
        command = sys.executable, tmp_path / "scripts/install.py", ""
        done = subprocess.run(command, env=env, capture_output=True, text=True)
    _, message = re.findall(r"(?m)^\S.*", done.stderr)
    assert message.startswith("The Python package index cannot be reached")
    assert done.returncode == 1
    assert (tmp_path / ".venv/bin/pip").exists()
