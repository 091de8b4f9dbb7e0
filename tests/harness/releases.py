"""Provides earlier releases of coeld, from the history of this clone."""

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.installing.machine import CACHE, ROOT

BASELINE = "7b8aab6e"
"""Every later release works in one swarm with this one, 0.5.0."""
PREVIOUS = "6859a38e"
"""This is 0.4.0, the last release that cannot work with the baseline."""
SOURCES = CACHE / "releases"


def wheel_of(commit: str) -> Path:
    return next(source_of(commit).glob("*.whl"))


def source_of(commit: str) -> Path:
    """Returns the source of a commit with its wheel and kernels, which are built once."""
    (tree := SOURCES / commit).mkdir(parents=True, exist_ok=True)
    with (tree / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (tree / "built").exists():
            archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
            if archive.returncode:
                pytest.skip(f"this clone has no {commit}: git fetch --unshallow")
            subprocess.run(["tar", "-xC", tree], input=archive.stdout, check=True)
            # In the shared cache, its objects would replace those of the present sources.
            pip = "env", "-u", "COELD_BUILD_CACHE", sys.executable, "-m", "pip", "wheel", "-q"
            subprocess.run([*pip, "--no-deps", "--wheel-dir", tree, tree], check=True)
            shutil.unpack_archive(next(tree.glob("*.whl")), tree, "zip")
            (tree / "built").touch()
    return tree
