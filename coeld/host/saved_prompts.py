"""Names the files of the prefix cache on disk, and deletes them by model and by tenant.

The engine writes them, in the state directory:

    prefix-cache/MODEL.FORM-EPOCH/PAGE.SHARDS.TENANT   see coeld.engine.model.kv_cache.disk_cache
    prefix-cache/MODEL.conversations.TENANT/           see coeld.engine.serving.conversations.recall
    prefix-cache/allowance

MODEL is the model's hash, and TENANT the number that stands for an API key. The names alone say
whose prompts a file holds, so it can be deleted without its model or an engine. Files of 0.6.0 and
earlier do not say that. They can serve no request, and every sweep deletes them.

All functions that take a state directory wait for the disk.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

FOLDER: Final = "prefix-cache"
ALLOWANCE: Final = "allowance"


def conversations_stem(state_dir: Path, model: str) -> Path:
    """Return the path of a model's folders of conversations, without the tenant."""
    return state_dir / FOLDER / f"{model}.conversations"


def with_tenant(path: Path, tenant: int) -> Path:
    return path.with_name(f"{path.name}.{tenant}")


def tenant_in(name: str) -> int | None:
    """Return the tenant that the name of a file or folder ends with, if it has one."""
    parts = name.split(".")
    return int(parts[2]) if len(parts) == 3 and parts[2].isdecimal() else None


def clear(state_dir: Path) -> bool:
    """Delete the whole cache, and return whether it is gone."""
    folder = state_dir / FOLDER
    if folder.is_symlink():  # the owner has moved it to another disk
        return _delete(_entries(folder))
    shutil.rmtree(folder, ignore_errors=True)
    return not os.path.lexists(folder)


def sweep(
    state_dir: Path,
    keeps_model: Callable[[str], bool],
    keeps_tenant: Callable[[int], bool] = lambda _tenant: True,
) -> bool:
    """Delete all but the files of these models and tenants, and return whether the rest is gone."""

    def is_kept(name: str) -> bool:
        return (tenant := tenant_in(name)) is not None and keeps_tenant(tenant)

    unwanted = []
    for entry in _entries(state_dir / FOLDER):
        model, dot, _ = entry.name.partition(".")
        if not (dot and keeps_model(model)):
            unwanted += [entry] if entry.name != ALLOWANCE else []
        elif tenant_in(entry.name) is None:
            unwanted += [page for page in _entries(entry.path) if not is_kept(page.name)]
        elif not is_kept(entry.name):
            unwanted.append(entry)
    return _delete(unwanted)


def stamp(state_dir: Path) -> dict[str, int]:
    """Return a value that changes when a file is added."""
    found = {}
    for entry in _entries(state_dir / FOLDER):
        with suppress(OSError):
            found[entry.name] = entry.stat().st_mtime_ns
    return found


def _entries(folder: Path | str) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            return [*entries]
    except OSError:
        return []


def _delete(entries: list[os.DirEntry[str]]) -> bool:
    for entry in entries:
        with suppress(OSError):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry, ignore_errors=True)
            else:
                Path(entry).unlink()
    return not any(map(os.path.lexists, entries))
