"""Holds this device's copy of the shared table and the swarm's key, and keeps them on disk.

Members, tokens, API keys and removals are in `swarm.json`, so that one write changes them together
with the key, and leaving the swarm deletes them. Deletions of models are in `deletions.json`.
Aliases are in the store, where commands write them without a daemon: coeld.agent.models saves them.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct, structs

from coeld import state_files
from coeld.host.versioned import read_versioned
from coeld.swarm.update.key_changes import current_key
from coeld.swarm.update.replication import digest, merged
from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.shared_table import DeletionRow, SharedTable

DELETIONS_FILE: Final = "deletions.json"
VERSION: Final = 1

log = logging.getLogger(__name__)


class _Deletions(Struct):
    deletions: tuple[DeletionRow, ...]
    version: int = VERSION


class Replica:
    """Use `commit` for the owner's commands, and `accept` for what must hold even if the disk
    fails."""

    def __init__(self, state_dir: Path) -> None:
        """Raises StartError."""
        self._state_dir = state_dir
        self.key = self._saved_key = swarm_key.read(state_dir)
        self._saved_deletions = _read_deletions(state_dir / DELETIONS_FILE)
        self.table = _with_key(SharedTable(deletions=self._saved_deletions), self.key)
        self.digest = digest(self.table)
        self.on_change: Callable[[], None] = lambda: None

    @property
    def is_saved(self) -> bool:
        return (self.key, self.table.deletions) == (self._saved_key, self._saved_deletions)

    def commit(self, table: SharedTable) -> None:
        """Save the table, and only then use it. Raises OSError."""
        key = self._key_for(table)
        self._save(key, table)
        self._use(key, table)

    def accept(self, table: SharedTable) -> None:
        """Use the table, and save it if possible. Each later call tries that again."""
        try:
            self.commit(table)
        except OSError as exc:
            if self.is_saved:
                log.warning("changes to the swarm's shared table cannot be saved: %s", exc)
            self._use(self._key_for(table), table)

    def replace_key(self, key: SwarmKey | None) -> None:
        """Replace the key together with its rows. None leaves the swarm. Raises OSError."""
        table = _with_key(self.table, key)
        self._save(key, table)
        self._use(key, table)

    def _key_for(self, table: SharedTable) -> SwarmKey | None:
        if self.key is None:
            assert table == table.model_rows(), "only an encrypted swarm has access rows"
            return None
        return structs.replace(self.key.with_table(table), key=current_key(table, self.key.key))

    def _save(self, key: SwarmKey | None, table: SharedTable) -> None:
        """The key comes last, so that it is unchanged after an error."""
        if table.deletions != self._saved_deletions:
            content = msgspec.json.encode(_Deletions(table.deletions))
            state_files.write(self._state_dir / DELETIONS_FILE, content)
            self._saved_deletions = table.deletions
        if key != self._saved_key:
            if key is None:
                swarm_key.forget(self._state_dir)
            else:
                swarm_key.write(self._state_dir, key)
            self._saved_key = key

    def _use(self, key: SwarmKey | None, table: SharedTable) -> None:
        self.key = key
        if table != self.table:
            self.table = table
            self.digest = digest(table)
            self.on_change()


def _with_key(table: SharedTable, key: SwarmKey | None) -> SharedTable:
    return merged(table.model_rows(), key.table if key else SharedTable())


def _read_deletions(path: Path) -> tuple[DeletionRow, ...]:
    """Raises StartError for a file of a newer release."""
    try:
        return read_versioned(path, _Deletions, VERSION).deletions
    except FileNotFoundError:
        return ()
    except (OSError, msgspec.DecodeError) as exc:
        log.warning("%s cannot be read, and is restored from other devices: %s", path, exc)
        return ()
