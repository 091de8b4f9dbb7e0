"""Copies this installation of coeld into a new environment for the running Python, and passes its
command line on to that copy.

The launcher runs this file when the old environment no longer works, so it imports only the
standard library. coeld's own files suit every Python; pip fetches its dependencies again.
"""

import os
import shutil
import subprocess
import sys
from importlib.metadata import Distribution
from pathlib import Path
from typing import Final

HOME: Final = Path("/usr/local/lib/coeld")
"""Holds the launcher, and in `releases` the environments of this file and of scripts/deploy."""
PIP_INSTALL: Final = (
    *("pip", "install", "--quiet"),
    *("--constraint", str(Path(__file__).parents[2] / "constraints.txt")),
)
"""Installs the versions in this release's lock file."""
PIP_VARIABLES: Final = {"PIP_EXTRA_INDEX_URL": " "}
"""Makes pip use only its main index. Raspberry Pi OS adds piwheels, which has other builds and can
stall. pip would ignore an empty value."""


def pip_install(python: Path, *arguments: str) -> None:
    command = [str(python), "-Im", *PIP_INSTALL, *arguments]
    subprocess.run(command, env=os.environ | PIP_VARIABLES, check=True)


def rebuild() -> Path:
    """Return the new environment's Python. Raises OSError or CalledProcessError."""
    package = Path(__file__).parents[2]
    metadata = next(package.parent.glob("coeld-*.dist-info"), None)
    if metadata is None:
        raise SystemExit(f"coeld: {package.parent} is a checkout. Install it again with pip.")
    installed = Distribution.at(metadata)
    version = installed.version
    dependencies = [line for line in installed.requires or () if "extra ==" not in line]
    python = f"python3.{sys.version_info.minor}"
    folder = HOME / "releases" / f"{version}-{python}"
    if package.is_relative_to(folder):
        (folder / "complete").unlink(missing_ok=True)
        raise SystemExit(f"coeld: {folder} is damaged. Install it again with scripts/deploy.")
    print(f"Installing coeld {version} for {python} in {folder} ...", flush=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
    for source in (package, metadata):
        shutil.copytree(source, folder / "lib" / python / "site-packages" / source.name)
    pip_install(folder / "bin/python", *dependencies)
    keep_cuda = (
        folder / "bin/python",
        "-I",
        Path(__file__).with_name("cuda_build.py"),
        package.parent,
    )
    subprocess.run(keep_cuda, env=os.environ | PIP_VARIABLES, check=False)  # the CPU build will do
    subprocess.run([folder / "bin/python", "-m", "compileall", "-qq", folder / "lib"], check=False)
    os.sync()
    (folder / "complete").touch()
    return folder / "bin/python"


def main() -> None:
    if os.geteuid():
        raise SystemExit("coeld: this needs root: sudo coeld service install")
    if sys.version_info < (3, 11):  # noqa: UP036 - the launcher runs this with the system's Python
        raise SystemExit(
            "coeld: its Python is gone or has changed, and the system's is too old to replace it. "
            "Install coeld again: see JetPack 6 in docs/installing.md."
        )
    os.umask(0o022)
    try:
        python = rebuild()
    except (OSError, subprocess.CalledProcessError) as exc:
        raise SystemExit(f"coeld: the repair failed, and can be repeated: {exc}") from None
    os.execv(python, [str(python), "-P", "-m", "coeld", *sys.argv[1:]])


if __name__ == "__main__":
    main()
