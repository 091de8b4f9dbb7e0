"""Records the disk I/O that a real agent does on its event loop, so that tests fail on it.

The guard is `sitecustomize.py` in this folder. It sees whatever takes a path, imports included, and
fsync. It does not see reads and writes of a file that is open already, nor I/O in C libraries.
"""

import os
from collections.abc import Sequence
from pathlib import Path

SITE = str(Path(__file__).parent)


def guarded(argv: Sequence[str | Path], findings: Path) -> list[str | Path]:
    """Return a command that appends to `findings`. It may set PYTHONPATH itself, with `env`."""
    words = [f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}", f"LOOP_GUARD={findings}", *argv]
    return ["env", *(_with_site(word) for word in words)]


def take_findings(findings: Path) -> str:
    """Return what was recorded since the last call: each call and path, with its stack."""
    text = findings.read_text() if findings.exists() else ""
    findings.unlink(missing_ok=True)
    return text


def _with_site(word: str | Path) -> str | Path:
    name, _, paths = str(word).partition("=")
    if name != "PYTHONPATH":
        return word
    return f"PYTHONPATH={os.pathsep.join(filter(None, (SITE, paths)))}"
