"""Hides an installed service, and an agent.toml in the checkout, from any release of coeld.

Python runs this at its start, and it then runs the `sitecustomize` that it hides, if there is one.
Modules are patched when they are imported, so a process loads no more than it otherwise would.
"""

import importlib.util
import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path, PosixPath
from types import ModuleType

HERE = Path(__file__).parent
CHECKOUT = HERE.resolve().parents[1]
NOWHERE = Path("/nonexistent")
MODULES = "coeld.host.places", "coeld.settings.config", "coeld.store.store"
SERVICE_PATHS = "SERVICE_SOCKET", "SERVICE_STATE", "SYSTEM_FILE", "SYSTEM_VARIABLES"
"""MODULES define these."""


class OutsideCheckout(PosixPath):
    """A relative path that names a file only after a test has changed to a folder of its own."""

    def is_file(self) -> bool:
        return super().is_file() and Path.cwd() != CHECKOUT


def hidden_path(path: Path) -> Path:
    if not path.is_absolute():
        return OutsideCheckout(path)
    return path if path.is_relative_to(NOWHERE) else NOWHERE / path.relative_to("/")


def hide_paths(module: ModuleType) -> None:
    names = vars(module)
    names |= {name: hidden_path(names[name]) for name in SERVICE_PATHS if name in names}
    if module.__name__ == "coeld.settings.config":
        names["SEARCHED"] = tuple(map(hidden_path, names["SEARCHED"]))


class HidingFinder:
    def find_spec(self, name: str, path: list[str] | None, *_target: object) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in MODULES else None
        if spec:
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (execute(module), hide_paths(module))
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, HidingFinder())
    if hidden := PathFinder.find_spec(__name__, sys.path[sys.path.index(str(HERE)) + 1 :]):
        hidden.loader.exec_module(importlib.util.module_from_spec(hidden))
