"""Owns this device's copy of the shared table, the swarm's key and the API keys, and saves them.

They stay in the files in which earlier releases look for them:

    swarm.json      the key with members, tokens, API keys and removals: one write changes them all
    keys.json       the API keys that were made outside a swarm, and work on this device only
    deletions.json  the deletions of models
    aliases.json    in the store, where commands write it without a daemon

`access.json` repeats the rows of `swarm.json`, which version 0.1.0 drops, and lists every key and
token that was ever revoked. So neither an older copy of a file nor joining again brings one back.
"""

import asyncio
import copy
import logging
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec import Struct, structs

from coeld import state_files
from coeld.agent.shared_state import alias_file, brought_models
from coeld.host.disk_threads import Defer, in_state_thread, write_now
from coeld.host.versioned import read_versioned
from coeld.store.store import Store
from coeld.swarm.models.conflicts import kept_name
from coeld.swarm.table.key_changes import current_key, with_saved_copy
from coeld.swarm.table.replication import digest, merged, revoked_ids, with_revoked, with_rows
from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.shared_table import ApiKeyRow, DeletionRow, SharedTable, local_key_row

KEYS_FILE: Final = "keys.json"
DELETIONS_FILE: Final = "deletions.json"
ACCESS_FILE: Final = "access.json"
VERSION: Final = 1

parse_keys: Final = msgspec.json.Decoder(dict[str, str]).decode
log = logging.getLogger(__name__)


class DeletionsFile(Struct):
    deletions: tuple[DeletionRow, ...]
    version: int = VERSION


class AccessFile(Struct):
    revoked: frozenset[str]
    key: str = ""
    table: SharedTable = SharedTable()
    version: int = VERSION


class _Contents(Struct):
    """Holds what the files of the state directory have, or are to have."""

    key: SwarmKey | None
    local_keys: dict[str, str]
    deletions: DeletionsFile
    access: AccessFile


class Yielded(NamedTuple):
    """Names what a joining device has given up, because its swarm uses those names."""

    aliases: list[str]
    models: dict[str, str]
    """This maps the old names to the new ones."""


File = TypeVar("File", DeletionsFile, AccessFile)
T = TypeVar("T")


class Replica:
    """Use `commit` for the owner's commands, and `accept` for what must hold even if the disk
    fails or stalls. The event loop may call only `accept`, `change` and `save`: the other methods
    wait for the disk."""

    def __init__(self, state_dir: Path, defer: Defer = write_now) -> None:
        """`accept` saves through `defer`. Raises StartError."""
        self._state_dir, self._defer = state_dir, defer
        self._changing = asyncio.Lock()
        self.on_change: Callable[[], None] = lambda: None
        key = swarm_key.read(state_dir)
        deletions = _read(state_dir / DELETIONS_FILE, DeletionsFile(()))
        access = _read(state_dir / ACCESS_FILE, AccessFile(frozenset()))
        self._keys_error = ""
        self._saved = _Contents(key, self._read_local_keys(), deletions, access)
        self._current = structs.replace(self._saved)
        table = key.table if key else SharedTable()
        if key and access.key:
            if both := with_saved_copy(table, key.key, access.table, access.key):
                table = both
            else:
                with suppress(OSError):
                    state_files.keep(state_dir / ACCESS_FILE, state_files.OUTDATED_SUFFIX)
        table = with_rows(table, SharedTable(deletions=deletions.deletions))
        self._current, self.table = _settled(self._current, table)
        self.digest = digest(self.table)

    @property
    def key(self) -> SwarmKey | None:
        return self._current.key

    @property
    def local_keys(self) -> dict[str, str]:
        """Map the names of this device's own API keys to their stored hashes."""
        return self._current.local_keys

    @property
    def is_saved(self) -> bool:
        return self._current == self._saved

    async def change(self, command: Callable[["Replica"], T]) -> T:
        """Run `command` on a copy in the state thread, and then use what it has saved. It runs
        again if this object has accepted something meanwhile. Raises what it raises."""
        async with self._changing:
            while True:
                base, draft = (self._current, self.table), copy.copy(self)
                draft._defer, draft.on_change = write_now, lambda: None
                try:
                    result = await in_state_thread(command, draft)
                except Exception:
                    self._adopt(draft, base)  # its earlier steps have been saved
                    raise
                if self._adopt(draft, base):
                    return result

    async def save(self) -> None:
        """Wait until what was accepted is saved, or has failed again. Also repeat failed reads."""
        if self._keys_error or not self.is_saved:
            await self.change(Replica.retry)

    def commit(self, table: SharedTable, **changes: object) -> None:
        """Save the table, and only then use it. Raises OSError."""
        if changes or table != self.table or not self.is_saved:
            contents, table = _settled(structs.replace(self._current, **changes), table)
            self._save(contents)
            self._use(contents, table)

    def accept(self, table: SharedTable, **changes: object) -> None:
        """Use the table at once, and have it saved if possible."""
        if changes or table != self.table:
            contents, table = _settled(structs.replace(self._current, **changes), table)
            if contents != self._current:
                self._defer(lambda: self._save_accepted(contents))
            self._use(contents, table)

    def retry(self) -> None:
        """Repeat the reads and writes that have failed."""
        if self._keys_error and (keys := self._read_local_keys()):
            self._saved.local_keys = keys
            self._use(*_settled(structs.replace(self._current, local_keys=keys), self.table))
        with suppress(OSError):  # `accept` has logged it
            self.commit(self.table)

    def add_local_key(self, name: str, stored_hash: str) -> None:
        """Raises OSError."""
        self.retry()
        self.commit(self.table, local_keys=self.local_keys | {name: stored_hash})

    def revoke(self, keys: Iterable[ApiKeyRow]) -> None:
        """Raises OSError."""
        access = self._current.access
        revoked = access.revoked.union(row.id for row in keys)
        self.commit(self.table, access=structs.replace(access, revoked=revoked))

    def replace_key(self, key: SwarmKey | None) -> None:
        """Replace the key together with its rows. None leaves the swarm. Raises OSError."""
        self._commit_key(key, self.table.model_rows())

    def join(self, key: SwarmKey, store: Store) -> Yielded:
        """Enter a swarm, whose aliases and models go before what this device has decided
        alone. Raises ModelError, OSError."""
        if not key.members:  # this device founds it
            self.replace_key(key)
            return Yielded([], {})
        store, used = store.view(), [name for name, _ in key.used_names]
        hashes = brought_models.conflicting(store, key.used_names)
        new_names = {name: kept_name(name, hashes[name]) for name in hashes}
        with store.lock() if hashes else nullcontext():  # a busy store leaves the aliases unchanged
            aliases, replaced = alias_file.yield_to_swarm(store, key.aliases, used, new_names)
            for name, model_hash in hashes.items():
                brought_models.rename(store, name, model_hash)
        deletions = tuple(row for row in self.table.deletions if not key.table.member(row.device))
        rows = SharedTable(aliases=aliases, deletions=deletions)
        self._commit_key(structs.replace(key, aliases=()), rows)
        if replaced:
            log.warning("the swarm has other entries for the aliases %s", ", ".join(replaced))
        return Yielded(replaced, new_names)

    def sync_aliases(self, store: Store) -> None:
        """Merge the table's aliases with the store's, in both directions. Raises ModelError."""
        try:
            stored = alias_file.read_aliases(store)
        except alias_file.DamagedAliases:
            stored = ()
        if stored != self.table.aliases:
            self.accept(with_rows(self.table, SharedTable(aliases=stored)))
        if stored != self.table.aliases:
            alias_file.add_aliases(store, self.table.aliases)

    def _adopt(self, draft: "Replica", base: tuple[_Contents, SharedTable]) -> bool:
        if is_current := base == (self._current, self.table):
            self._keys_error = draft._keys_error
            self._use(draft._current, draft.table)
        return is_current

    def _save_accepted(self, contents: _Contents) -> None:
        try:
            self._save(contents)
        except OSError as exc:
            log.warning("changes to the swarm's shared table cannot be saved: %s", exc)

    def _commit_key(self, key: SwarmKey | None, model_rows: SharedTable) -> None:
        table = merged(model_rows, key.table if key else SharedTable())
        self.commit(table, key=key, access=AccessFile(self._current.access.revoked))

    def _save(self, new: _Contents) -> None:
        """The key is unchanged after an error."""
        saved = self._saved
        if new.deletions != saved.deletions:
            self._write(DELETIONS_FILE, new.deletions)
            saved.deletions = new.deletions
        if new.local_keys != saved.local_keys:
            self._write(KEYS_FILE, new.local_keys)
            saved.local_keys = new.local_keys
        if new.key != saved.key:
            if new.key is None:
                state_files.remove_kept(self._state_dir / ACCESS_FILE)
                swarm_key.forget(self._state_dir)
            else:
                swarm_key.write(self._state_dir, new.key)
            saved.key = new.key
        if new.access != saved.access:
            with suppress(OSError):  # the change has been made, and `retry` repeats this
                self._write(ACCESS_FILE, new.access)
                saved.access = new.access

    def _write(self, name: str, content: object) -> None:
        state_files.write(self._state_dir / name, msgspec.json.encode(content))

    def _use(self, contents: _Contents, table: SharedTable) -> None:
        self._current = contents
        if table != self.table:
            self.table = table
            self.digest = digest(table)
            self.on_change()

    def _read_local_keys(self) -> dict[str, str]:
        path, before, self._keys_error = self._state_dir / KEYS_FILE, self._keys_error, ""
        try:
            return parse_keys(state_files.read(path, parse_keys))
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as exc:
            self._keys_error = f"{path} cannot be read ({exc})"
            if not before:
                log.error("only the swarm's API keys are accepted: %s.", self._keys_error)
        return {}


def _settled(contents: _Contents, table: SharedTable) -> tuple[_Contents, SharedTable]:
    """Apply all known revocations, and derive the key and the files from the table."""
    key, revoked = contents.key, contents.access.revoked | revoked_ids(table)
    table, access = with_revoked(table, revoked), structs.replace(contents.access, revoked=revoked)
    assert key or table == table.model_rows(), "only an encrypted swarm has access rows"
    if key:
        key = structs.replace(key.with_table(table), key=current_key(table, key.key))
        access = AccessFile(revoked, key.key, key.table)
    local = {n: h for n, h in contents.local_keys.items() if local_key_row(n, h).id not in revoked}
    return _Contents(key, local, DeletionsFile(table.deletions), access), table


def _read(path: Path, empty: File) -> File:
    """Raises StartError for a file of a newer release."""
    try:
        return read_versioned(path, type(empty), VERSION)
    except FileNotFoundError:
        return empty
    except (OSError, msgspec.DecodeError) as exc:
        log.warning("%s cannot be read, and is rebuilt from the shared table: %s", path, exc)
        return empty
