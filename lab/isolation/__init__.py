"""Hides the developer's own coeld from the tests, and from the processes that they start.

Variables move the state directory and the socket. `sitecustomize.py` in this folder hides the files
that no variable moves. HOME stays, because pip, git and the caches of builds and downloads need it.
"""

import importlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from lab.isolation import sitecustomize

SITE: Final = str(Path(__file__).parent)
KEPT: Final = {
    "COELD_BUILD_CACHE",
    "COELD_BUILD_KERNELS",
    "COELD_FULL",
    "COELD_GPU_LOG_LEVEL",
    "COELD_KERNELS",
    "COELD_STORE",
    "COELD_TEMPLATES",
}
"""These control a test run. All other COELD_* variables would configure its daemons."""
OF_THE_SESSION: Final = {"XDG_RUNTIME_DIR", "RUNTIME_DIRECTORY", "STATE_DIRECTORY", "NOTIFY_SOCKET"}
"""A login or systemd sets these. Without them, the default socket is in the state directory."""


def isolated(environ: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Return an environment in which coeld keeps its state in `folder`."""
    kept = {
        name: value
        for name, value in environ.items()
        if name in KEPT or not (name.upper().startswith("COELD_") or name in OF_THE_SESSION)
    }
    paths = dict.fromkeys(filter(None, (SITE, *environ.get("PYTHONPATH", "").split(os.pathsep))))
    return kept | {
        "COELD_STORE": kept.get("COELD_STORE") or str(sitecustomize.CHECKOUT / ".demo/store"),
        "OLLAMA_MODELS": str(folder / "ollama"),
        "PYTHONPATH": os.pathsep.join(paths),
        "XDG_STATE_HOME": str(folder),
    }


def isolate(folder: Path) -> None:
    """Isolate this process and its future children."""
    wanted = isolated(os.environ, folder)
    for name in os.environ.keys() - wanted.keys():
        del os.environ[name]
    os.environ.update(wanted)
    for name in sitecustomize.MODULES:
        importlib.import_module(name)
    for name, module in [*sys.modules.items()]:
        if name.startswith("coeld."):  # any of them may have imported a path by name
            sitecustomize.hide_paths(module)
