"""Reads and writes the store's `aliases.json`, which holds the aliases of the shared table.

Commands and the daemon both change it. They lock the store's folder for that, and not the store,
whose lock an import holds for hours.

An edit with a mistake stays in the file, so that the owner can correct it. The spare copy is used
meanwhile. Only the daemon knows the models of other members, and passes their names as `elsewhere`.
Once it has applied an edit, the file has a checksum again, and every reader accepts it.
"""

import fcntl
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, Literal

import msgspec
from msgspec import Struct

from coeld import state_files
from coeld.agent.shared_state.alias_edit import InvalidEdit, edited_aliases
from coeld.errors import BadModelFile, ModelError
from coeld.store import folders
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.swarm.table.aliases import after_joining, after_renaming, defaults_of, merged, next_entry
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Alias, Aliases

FILE: Final = "aliases.json"
FALLBACKS_FILE: Final = "fallbacks.json"
BEFORE_JOIN_SUFFIX: Final = ".before-join"


class _Stored(Struct):
    aliases: Aliases
    version: Literal[1, 2] = 2
    """Version 2 adds defaults and labels."""


class DamagedAliases(BadModelFile):
    """This file may be replaced, which keeps a copy of it."""


def parse(data: bytes) -> Aliases:
    return msgspec.json.decode(data, type=_Stored).aliases


def choose(store: Store, elsewhere: Collection[str] = ()) -> state_files.Choice:
    """Return the copy that wins, with a valid edit applied. Raises as `state_files.choose` does."""
    path = store.root / FILE
    try:
        if (entries := _edited(store, elsewhere)) is not None:
            return state_files.Choice(msgspec.json.encode(_Stored(entries)), has_checksum=False)
    except InvalidEdit:
        if spare := state_files.read_spare(path):
            return state_files.Choice(spare, is_spare=True)
    return state_files.choose(path, parse)


def rejected_edit(store: Store, elsewhere: Collection[str] = ()) -> str:
    """Return why an edit of the file is not applied and what to do, or "" if there is none."""
    try:
        if state_files.read_spare(store.root / FILE):  # else the file counts as damaged
            _edited(store, elsewhere)
    except InvalidEdit as exc:
        return (
            f"The edit of {store.root / FILE} is not applied: {exc}. Correct it, or discard it "
            "with `coeld doctor --fix`."
        )
    except (OSError, ModelError):  # `read_aliases` reports that
        pass
    return ""


def _edited(store: Store, elsewhere: Collection[str]) -> Aliases | None:
    """Return the entries after an edit, or None if there is no edit. Without a spare copy to
    compare with, a file that `parse` accepts is taken as it is. Raises InvalidEdit and OSError."""
    path = store.root / FILE
    if not (data := state_files.read_edit(path)):
        return None
    before: Aliases = ()
    with suppress(ValueError, RecursionError):
        if not (spare := state_files.read_spare(path)):
            return parse(data)
        before = parse(spare)
    return edited_aliases(data, before, {*store.names(), *Encoders(store).names(), *elsewhere})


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
        return _restored(store, parse(choose(store).content))
    except (FileNotFoundError, NotADirectoryError):
        return ()
    except state_files.DamagedFile as exc:
        raise DamagedAliases(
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


def _restored(store: Store, entries: Aliases) -> Aliases:
    """Add the fallbacks that only a `fallbacks.json` of 0.5.0 or 0.6.0 still has, after a rollback
    to 0.4.0. The next write completes this migration, and deletes that file."""
    try:
        copies = parse(state_files.read(store.root / FALLBACKS_FILE, parse))
    except (OSError, ValueError):
        return entries
    whole = {each._replace(defaults=each.defaults.without(["fallbacks"])): each for each in copies}
    return tuple(whole.get(each, each) for each in entries)


def add_aliases(store: Store, entries: Iterable[Alias]) -> None:
    """Merge entries into the file. Raises ModelError."""
    with _changing(store) as stored:
        _write(store, merged(stored, entries))


def yield_to_swarm(
    store: Store, swarms: Aliases, models: Iterable[str], new_names: Mapping[str, str]
) -> tuple[Aliases, list[str]]:
    """Prepare the file for joining a swarm with these aliases and `models`, and keep a copy. This
    device's models get `new_names`. Return the entries, and the names of the aliases that the swarm
    defines differently or has removed. Raises ModelError."""
    path = store.root / FILE
    if not any(map(os.path.lexists, (path, state_files.spare_of(path)))):
        return swarms, []
    with _changing(store) as stored:
        own = tuple(after_renaming(alias, new_names) for alias in stored)
        entries = after_joining(own, swarms, models)
        if any(alias.target and alias not in entries for alias in stored):
            state_files.keep(path, BEFORE_JOIN_SUFFIX)
        if entries != stored:
            _write(store, entries)
    held = [alias._replace(ticket=0) for alias in entries]
    lost = (alias for alias in own if alias.target and alias._replace(ticket=0) not in held)
    return entries, [alias.label or alias.name for alias in lost]


def _write(store: Store, entries: Aliases) -> None:
    state_files.write(store.root / FILE, msgspec.json.encode(_Stored(entries)), 0o644)
    if (store.root / FALLBACKS_FILE).exists():
        state_files.remove(store.root / FALLBACKS_FILE)


@contextmanager
def _changing(store: Store) -> Iterator[Aliases]:
    """Lock and repair the file, and yield its entries. Raises ModelError."""
    path = store.root / FILE
    stored: Aliases = ()
    try:
        store.create()
        with locked(store):
            with suppress(DamagedAliases):
                stored = read_aliases(store)
            if stored and not state_files.is_intact(path):
                state_files.repair(path, choose(store))
            yield stored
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
