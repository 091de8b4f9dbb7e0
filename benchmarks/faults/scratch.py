"""Provides a run with a folder and a model."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.agents import Daemon
from lab.models import small_moe
from lab.models.importing import import_file


@contextmanager
def scratch(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        yield keep.absolute()
        return
    with tempfile.TemporaryDirectory(prefix="coeld-faults-") as folder:
        yield Path(folder)


def own_store(folder: Path) -> Store:
    """Make a new store this process's default. Tests may be using the usual one meanwhile."""
    folder.mkdir(parents=True, exist_ok=True)
    os.environ["COELD_STORE"] = str(folder / "store")
    return Store(folder / "store")


def use_model(name: str, folder: Path) -> None:
    """Install a model. The generated one runs beside other work, so its daemons are steady."""
    if name != small_moe.NAME:
        driver.install(name)
        return
    Daemon.is_steady = True
    if name not in (store := own_store(folder)).names():
        import_file(store, file := small_moe.write(folder / "model.gguf"), name)
        file.unlink()
