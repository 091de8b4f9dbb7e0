"""Reads and writes the store's `aliases.json`, which holds the aliases of the shared table.

Commands and the daemon both change it. They lock the store's folder for that, and not the store,
whose lock an import holds for hours.
"""

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Literal

import msgspec
from msgspec import Struct

from coeld import state_files
from coeld.errors import BadModelFile, ModelError
from coeld.store import folders
from coeld.store.store import Store
from coeld.swarm.update.aliases import after_edit, defaults_of, merged, next_entry
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Alias, Aliases

FILE: Final = "aliases.json"


class _Stored(Struct):
    aliases: Aliases
    version: Literal[1, 2] = 2
    """Version 2 adds defaults and labels."""


class _DamagedAliases(BadModelFile):
    """This file may be replaced, which keeps a copy of it."""


def parse(data: bytes) -> Aliases:
    return msgspec.json.decode(data, type=_Stored).aliases


def with_edits(chosen: state_files.Choice) -> state_files.Choice:
    """Turn the entries that an editor has changed into new ones, which win on all devices."""
    with suppress(msgspec.DecodeError):  # there is no earlier content to compare with
        entries = after_edit(parse(chosen.before_edit), parse(chosen.content))
        return chosen._replace(content=msgspec.json.encode(_Stored(entries)))
    return chosen


@contextmanager
def locked(store: Store) -> Iterator[None]:
    """Exclude other writers of the file. Raises OSError."""
    folder = os.open(store.root, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        yield
    finally:
        os.close(folder)


def read_aliases(store: Store) -> Aliases:
    """Raises ModelError."""
    path = store.root / FILE
    try:
        return parse(with_edits(state_files.choose(path, parse)).content)
    except (FileNotFoundError, NotADirectoryError):
        return ()
    except state_files.DamagedFile as exc:
        raise _DamagedAliases(
            f"{path} is damaged. The daemon restores it if another device has the aliases; "
            "otherwise delete it."
        ) from exc
    except OSError as exc:
        raise ModelError(f"cannot read {path}: {exc.strerror}. Check its permissions.") from exc
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise BadModelFile(
            f"{path} is damaged, or from a newer version of coeld ({exc}). Correct it, or "
            "install that version again."
        ) from exc


def add_aliases(store: Store, entries: Iterable[Alias]) -> None:
    """Merge entries into the file. Raises ModelError."""
    path = store.root / FILE
    try:
        store.create()
        with locked(store):
            with suppress(OSError):  # `write` would keep a valid edit as a rejected one
                if (chosen := state_files.choose(path, parse)).before_edit:
                    state_files.repair(path, with_edits(chosen))
            with suppress(_DamagedAliases):
                entries = (*read_aliases(store), *entries)
            state_files.write(path, msgspec.json.encode(_Stored(merged(entries))), 0o644)
        folders.hand_over(store.root)
    except OSError as exc:
        raise ModelError(
            f"cannot write {path}: {exc.strerror}. Check the disk, and run the command as the user "
            "who owns the store (sudo, for the service's)."
        ) from exc


def set_own_defaults(store: Store, model: str, defaults: Defaults) -> None:
    """Set or clear the defaults that a model has under its own name. Raises CoeldError."""
    aliases = read_aliases(store)
    if defaults != defaults_of(aliases, model, model):
        add_aliases(store, [next_entry(aliases, model, model if defaults else "", defaults)])
