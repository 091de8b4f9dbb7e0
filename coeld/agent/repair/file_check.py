"""Checks state files and manifests, for the daemon and for `coeld doctor`.

coeld.state_files decides which copy of a file wins. This module tells it what valid content is, and
tells the owner what to do if no copy is usable.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from coeld import state_files
from coeld.agent.shared_state import alias_file
from coeld.agent.shared_state.replica import AccessFile, DeletionsFile, parse_keys
from coeld.errors import BadModelFile, ModelError
from coeld.host.state_dir import Identity
from coeld.store import folders
from coeld.store.damage import files_of
from coeld.store.encoders import Encoders, parse_encoder_manifest
from coeld.store.integrity import manifest_files
from coeld.store.integrity.scrub import readable_models
from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from coeld.trust.swarm_key import SwarmKey

REBUILT: Final = ""
"""A file with this advice is deleted when it is damaged, because coeld writes it again."""
STATE_FILES: Final = {
    "swarm.json": "Delete it, and join again with `coeld join CODE`.",
    "keys.json": "Delete it, and make new keys with `coeld key add`.",
    "identity.json": "Restart coeld: this device then takes a new identity.",
    "paused-until": "Delete it, and run `coeld pause` again if this device is to stay paused.",
    "used-tokens": "Delete it, and remove old join tokens from this device's settings.",
    "aliases.json": "Restore it from a backup, or delete it and repeat `coeld model cp`.",
    "first-install": "Delete it: the models in model.install are then installed if missing.",
    "access.json": REBUILT,
    "deletions.json": REBUILT,
    "fallbacks.json": REBUILT,
    "members.json": REBUILT,
    "order": REBUILT,
    "calibration.json": REBUILT,
    "calibration-kernels.json": REBUILT,
    "scrub.json": REBUILT,
    "speeds.json": REBUILT,
    "threads.json": REBUILT,
}
"""Gives the advice for each state file that is damaged beyond repair. Files that are not listed are
recognized by their spare copies."""
OTHER_ADVICE: Final = "Restore it from a backup, or delete it."
FIX: Final = "Its spare copy is intact. To restore it: coeld doctor --fix"
PARSERS: Final[dict[str, state_files.Parser]] = {
    "swarm.json": msgspec.json.Decoder(SwarmKey).decode,
    "keys.json": parse_keys,
    "access.json": msgspec.json.Decoder(AccessFile).decode,
    "deletions.json": msgspec.json.Decoder(DeletionsFile).decode,
    "identity.json": msgspec.json.Decoder(Identity).decode,
    "paused-until": int,
}

log = logging.getLogger(__name__)


class Damage(NamedTuple):
    """Describes a damaged or missing file that has not been restored."""

    path: str
    advice: str
    model: str = ""
    """The file belongs to this model, if to any."""


class FileCheck:
    """Collects the results of one check. It changes files only with `fix`."""

    def __init__(
        self, fix: bool, keeps_edits: bool = False, elsewhere: Collection[str] = ()
    ) -> None:
        """With `keeps_edits`, a rejected edit of the aliases is left for the owner to correct. An
        edit may name the models in `elsewhere`, which other members have."""
        self._elsewhere = elsewhere
        self._fix, self._keeps_edits = fix, keeps_edits or not fix
        self.rejected_edit = ""
        self.damaged: list[Damage] = []
        self.repaired: list[Path] = []
        self.is_complete = True
        """It is false if a busy store or an I/O error has put off a repair."""

    def state(self, folder: Path) -> None:
        """Checks the state files in a state directory, or at the top of a store."""
        with suppress(OSError):  # whoever needs the folder reports that
            spares = folder.glob(f"*{state_files.SPARE_SUFFIX}")
            for name in sorted({*STATE_FILES, *(spare.stem for spare in spares)}):
                self._state_file(folder / name, STATE_FILES.get(name, OTHER_ADVICE))
            for path in folder.glob("pruning/*.json"):
                self._state_file(path, REBUILT)

    def store(self, store: Store) -> None:
        """Checks a store's state files and manifests. Raises ModelError if it cannot be listed."""
        with suppress(OSError), alias_file.locked(store):
            self.state(store.root)
        for shelf in store, Encoders(store):
            for name in shelf.names():
                self._manifest(store, shelf, name)
            for path in shelf.lost_manifests():
                self._lost_manifest(store, shelf, path)

    def _state_file(self, path: Path, advice: str) -> None:
        try:
            if path.name == alias_file.FILE:
                store, elsewhere = Store(path.parent), self._elsewhere
                if self._keeps_edits and (rejection := alias_file.rejected_edit(store, elsewhere)):
                    self.rejected_edit = rejection
                    return
                chosen = alias_file.choose(store, elsewhere)
            else:
                chosen = state_files.choose(path, PARSERS.get(path.name))
            if chosen.error:
                raise state_files.DamagedFile(path)
            if self._fix and not state_files.is_intact(path):
                state_files.repair(path, chosen)
            if chosen.is_spare:
                self._note_spare(path)
        except FileNotFoundError:
            pass
        except state_files.LostFile as exc:
            self.damaged.append(Damage(str(path), exc.advice))
        except state_files.DamagedFile:
            if advice != REBUILT:
                self.damaged.append(Damage(str(path), advice))
            elif self._fix:
                with suppress(OSError):
                    state_files.remove(path)
                    self.repaired.append(path)
                    log.info("%s was damaged, and is rebuilt", path)
        except OSError:
            self.is_complete = False

    def _manifest(self, store: Store, shelf: Store | Encoders, name: str) -> None:
        path = shelf.manifest_path(name)
        parse: state_files.Parser = parse_manifest if shelf is store else parse_encoder_manifest
        try:
            if state_files.is_intact(path):
                return
            shelf.manifest(name)
            is_spare = state_files.choose(path, parse).is_spare
            if self._fix:
                if folders.is_read_only(store.root):
                    return
                with store.lock():
                    manifest_files.repair(path, parse)
            if is_spare:
                self._note_spare(path)
        except BadModelFile as exc:
            self.damaged.append(Damage(str(path), str(exc), name))
        except (ModelError, OSError):
            self.is_complete = False

    def _lost_manifest(self, store: Store, shelf: Store | Encoders, path: Path) -> None:
        try:
            was_removed = shelf is store and _was_removed(store, path)
            if self._fix:
                with store.lock():
                    if was_removed:
                        state_files.retire_spare(path)
                    else:
                        state_files.restore(path)
            if not was_removed:
                self._note_spare(path)
        except (ModelError, OSError):
            self.is_complete = False

    def _note_spare(self, path: Path) -> None:
        if self._fix:
            self.repaired.append(path)
            log.warning("%s was restored from its spare copy", path)
        else:
            self.damaged.append(Damage(str(path), FIX))


def _was_removed(store: Store, path: Path) -> bool:
    """Returns whether a lost manifest's weights are gone too. Releases without spare copies remove
    a model that way."""
    named = {ref.sha256 for ref in parse_manifest(state_files.read_spare(path)).blobs()}
    shared = {ref.sha256 for other in readable_models(store) for ref in files_of(store, other)[1]}
    own = named - shared
    return bool(own) and own.isdisjoint(store.blob_names())
