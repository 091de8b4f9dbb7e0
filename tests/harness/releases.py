"""Provides earlier releases of coeld, from the history of this clone."""

import subprocess
import sys
from pathlib import Path

import pytest

from lab.daemons.agents import ROOT

PREVIOUS = "2bc6aa98"
"""This is the release before the present one, 0.3.0."""
SOURCES = ROOT / ".demo"


def source_of(commit: str) -> Path:
    """Returns the source of a commit with its kernels, which are built once."""
    tree = SOURCES / f"source-{commit}"
    if not any(tree.glob("coeld/**/_kernels.so")):
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
        if archive.returncode:
            pytest.skip(f"this clone has no {commit}: git fetch --unshallow")
        tree.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-xC", tree], input=archive.stdout, check=True)
        pip = sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--upgrade"
        subprocess.run([*pip, "--target", tree, tree], check=True)
    return tree
