"""Provides a run with a folder and a model."""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.agents import Daemon
from lab.models import small_moe
from lab.models.importing import import_file


@contextmanager
def scratch(keep: Path | None) -> Iterator[Path]:
    """Without `keep`, the folder stays only if the run raises driver.Failed."""
    if keep is not None:
        yield keep.absolute()
        return
    folder = Path(tempfile.mkdtemp(prefix="coeld-faults-"))
    with ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, folder)
        try:
            yield folder
        except driver.Failed:
            cleanup.pop_all()
            print(f"The logs stay in {folder}.", file=sys.stderr)
            raise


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
