"""Provides earlier releases of coeld, from the history of this clone."""

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.installing.machine import CACHE, ROOT

BASELINE = "2f6dc1c5"
"""This is the previous release, 0.6.0. Today's source works in one swarm with it."""
INCOMPATIBLE = "7b8aab6e"
"""This is 0.5.0, which speaks the same versions of the protocols, but at too low a level."""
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
