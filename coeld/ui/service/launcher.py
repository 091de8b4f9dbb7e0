"""Writes the shell script that starts coeld for the service and from the PATH.

A system upgrade to another Python leaves a virtual environment without its packages. No Python code
of coeld can run then, so this script names the repair, and starts it.
"""

import os
import shlex
import sys
from pathlib import Path
from typing import Final

from coeld.ui.service import rebuild

LAUNCHER: Final = rebuild.HOME / "coeld"
PROGRAM: Final = Path("/usr/local/bin/coeld")
SCRIPT: Final = """\
#!/bin/sh
# Written by `coeld service install`.
python={python}
if "$python" -P -c 'import coeld' 2>/dev/null; then
    exec "$python" -P -m coeld "$@"
elif [ ! -r {rebuild} ]; then
    echo "coeld: the installation with $python is gone, or this user may not read it." >&2
elif [ "$1 $2" = "service install" ]; then
    exec python3 -I {rebuild} "$@"
else
    echo "coeld: Python has changed since coeld was installed. Run: sudo {name} service install" >&2
fi
exit 1
"""


def install() -> None:
    """Write the launcher for this environment, and link it from the PATH unless another program
    has its name there. Raises OSError."""
    can_link = PROGRAM.is_symlink() or not PROGRAM.exists()
    script = SCRIPT.format(
        python=shlex.quote(sys.executable),
        rebuild=shlex.quote(rebuild.__file__),
        name=PROGRAM.name if can_link else LAUNCHER,
    )
    LAUNCHER.parent.mkdir(parents=True, exist_ok=True)
    new = LAUNCHER.with_suffix(".new")
    with new.open("w", encoding="utf-8") as file:
        print(script, end="", file=file, flush=True)
        os.fsync(file)
    new.chmod(0o755)
    new.replace(LAUNCHER)
    if can_link:
        PROGRAM.unlink(missing_ok=True)
        PROGRAM.symlink_to(LAUNCHER)


def remove() -> None:
    """Earlier releases linked to their environment's script."""
    if PROGRAM.is_symlink() and PROGRAM.readlink() in (LAUNCHER, Path(sys.prefix, "bin/coeld")):
        PROGRAM.unlink()
    LAUNCHER.unlink(missing_ok=True)
