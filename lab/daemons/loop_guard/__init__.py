"""Records the disk I/O that a real agent does on its event loop, so that tests fail on it.

The guard is `sitecustomize.py` in this folder. It sees whatever takes a path, imports included, and
fsync. It does not see reads and writes of a file that is open already, nor I/O in C libraries.
"""

from collections.abc import Sequence
from pathlib import Path

from lab.daemons.python_path import with_site

SITE = str(Path(__file__).parent)


def guarded(argv: Sequence[str | Path], findings: Path) -> list[str | Path]:
    """Return a command that appends to `findings`."""
    return with_site(["env", f"LOOP_GUARD={findings}", *argv], SITE)


def take_findings(findings: Path) -> str:
    """Return what was recorded since the last call: each call and path, with its stack."""
    text = findings.read_text() if findings.exists() else ""
    findings.unlink(missing_ok=True)
    return text
