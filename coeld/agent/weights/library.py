"""Watches the models in this device's store for the node, and deletes them when it decides so."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec import structs

from coeld.agent.shared_state.alias_file import add_aliases, read_aliases
from coeld.agent.shared_state.kept_models import keep
from coeld.agent.shared_state.replica import Replica
from coeld.agent.support.tasks import aligned_delay_s, wait_at_most
from coeld.errors import CoeldError, is_store_locked
from coeld.importing.sources.catalogue import entry_for
from coeld.importing.sources.names import alias_name, installed_name, model_name
from coeld.sizing.context import request_sizes
from coeld.store.capabilities import (
    can_insert,
    can_switch_thinking,
    can_think,
    parameter_count,
    quantization,
)
from coeld.store.damage import installed, missing_files
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.image_sizes import large_image_costs
from coeld.store.manifest import Manifest
from coeld.store.staging import running_imports
from coeld.store.store import Store
from coeld.swarm.events import Event, StoreListed
from coeld.swarm.models.selection import sized
from coeld.swarm.table.aliases import with_fallbacks
from coeld.wire.demand import LABEL_CHARS_MAX, Alias, Aliases, Installed

SCAN_S: Final = 2.0
"""The store is scanned this often: `coeld model` changes it without notifying the daemon.
A request for an unknown model or for the list of models scans it at once."""
STALLED_S: Final = 2.0
"""Listing the store's small files takes longer than this only on a disk that stalls."""

log = logging.getLogger(__name__)


class Library:
    """Start with `run`. `configured` is the setting model.name."""

    def __init__(
        self, store: Store, replica: Replica, configured: str, emit: Callable[[Event], None]
    ) -> None:
        self._store, self.root = store, store.root
        self._replica, self._configured, self._emit = replica, configured, emit
        self.listed = StoreListed((), "", False)
        self.has_scanned = False
        self.importing: dict[str, float | None] = {}
        """This holds the progress of the imports that any process is running in the store."""
        self.errors: dict[str, str] = {}
        """This holds why a model cannot be listed and, under "", why the store cannot."""
        self.not_deleted: dict[str, str] = {}
        """This holds why a model could not be deleted."""
        self.before_deletion: list[Callable[[str], Awaitable[None]]] = []
        """These get a model's name before each attempt to delete it."""
        self._read: dict[str, tuple[int, Installed | None]] = {}
        """This caches each model's time of installation and, unless it is damaged, its entry."""
        self._to_delete: set[str] = set()
        self._kept: set[Installed] = set()
        """These open models have been renamed after a conflict."""
        self._warned: dict[str, str] = {}
        """This holds the last warning on each subject."""
        self._listing_since_s: float | None = None
        self._woken, self._scanning = asyncio.Event(), asyncio.Lock()
        emit(self.listed)

    def delete(self, name: str) -> None:
        self._to_delete.add(name)
        self.wake()

    def wake(self) -> None:
        """Make `run` scan now."""
        self._woken.set()

    async def run(self, after_scan: Callable[[], Awaitable[None]]) -> None:
        """Scan the store until cancelled, and call `after_scan` each time."""
        while True:
            await self.scan()
            await after_scan()
            await wait_at_most(self._woken, aligned_delay_s(SCAN_S, phase_s=0.5))
            self._woken.clear()
            for name in list(self._to_delete):
                await self._delete(name)

    async def keep(self, model: Installed, is_open: bool) -> None:
        """Rename a model whose name the swarm uses for another one. After a failure the model is
        unchanged, and the next call tries again."""
        if is_open and model in self._kept:
            return
        name = model.name
        try:
            await asyncio.to_thread(keep, self.store_view(), name, model.release.model, is_open)
        except (CoeldError, OSError) as exc:
            self.warn_once(f"{name} conflicts with the swarm's, and cannot be renamed", exc)
            return
        self._kept.add(model)
        await self.scan()

    async def add_aliases(self, entries: Iterable[Alias]) -> None:
        """Raises ModelError."""
        await asyncio.to_thread(add_aliases, self._store, entries)
        await self.scan()

    def store_view(self) -> Store:
        return self._store.view()

    def source_of(self, name: str) -> str:
        """Return what `coeld model add` installs under this name, or "" if that is not known."""
        return next((text for text in (self._configured, name) if installed_name(text) == name), "")

    def warn_once(self, subject: str, error: Exception) -> None:
        """Log a failure that recurs at every scan only when it changes."""
        if self._warned.get(subject) != str(error):
            log.warning("%s: %s", subject, error)
        self._warned[subject] = str(error)

    async def is_incomplete(self, name: str) -> bool:
        """Whether the model is in this store and lacks files. Raises ModelError."""

        def check(store: Store) -> bool:
            manifest = installed(store, name)
            return manifest is not None and missing_files(store, manifest) > 0

        return await asyncio.to_thread(check, Store(self.root))

    async def stalled(self) -> None:
        """Return when a scan after the first one has waited STALLED_S for the disk."""
        while True:
            since_s = self._listing_since_s if self.has_scanned else None
            waited_s = 0.0 if since_s is None else time.monotonic() - since_s
            if waited_s >= STALLED_S:
                return
            await asyncio.sleep(STALLED_S - waited_s)

    async def scan(self) -> None:
        """Notify the node if the store has changed."""
        async with self._scanning:
            self._listing_since_s = time.monotonic()
            try:
                importing, times, error, aliases = await asyncio.to_thread(self._list)
                if aliases != self._replica.table.aliases:
                    await self._sync_aliases()
            finally:
                self._listing_since_s = None
            self._note_store_error(error)
            self._read = {n: was for n, was in self._read.items() if times.get(n) == was[0]}
            for name in times.keys() - self._read.keys():
                self._read[name] = times[name], await self._describe(name)
                await asyncio.to_thread(self._store.record_order)  # older releases kept none
            self.errors = {n: why for n, why in self.errors.items() if not n or n in times}
            models = tuple(model for _, (_, model) in sorted(self._read.items()) if model)
            default = self._default(times, self._replica.table.aliases)
            listed = StoreListed(models, default, bool(self._configured))
            self.has_scanned, self.importing = True, importing
            if listed != self.listed:
                self.listed = listed
                self._emit(listed)

    def _list(self) -> tuple[dict[str, float | None], dict[str, int], str, Aliases | None]:
        """Return the running imports, the result of `_installed_ns`, and the aliases if they can
        be read."""
        importing = running_imports(self._store)  # first, so that one that ends is not missed
        times, error = self._installed_ns()
        with contextlib.suppress(CoeldError):
            return importing, times, error, read_aliases(self._store)
        return importing, times, error, None

    async def _sync_aliases(self) -> None:
        try:
            await self._replica.change(lambda draft: draft.sync_aliases(self._store))
        except CoeldError as exc:
            self.warn_once("aliases cannot be read or saved", exc)

    def _note_store_error(self, error: str) -> None:
        if error:
            if self.errors.get("") != error:
                log.error("%s", error)
            self.errors[""] = error
        elif self.errors.pop("", None):
            log.info("the store %s can be read again", self.root)

    def _default(self, names: Iterable[str], aliases: Aliases) -> str:
        """Choose model.name, or else the first chat model installed, preferring intact ones."""
        models = {name: self._read[name][1] for name in names}
        damaged = {n: m is None for n, m in models.items() if not (m and m.dimensions)}
        kept = self.listed.default if self.listed.default in damaged else ""
        if wanted := self._configured:
            plain, named = model_name(wanted), {alias.name: alias.target for alias in aliases}
            if plain in models:
                return plain
            if alias_name(wanted) in with_fallbacks(aliases):
                return alias_name(wanted)
            return named.get(alias_name(wanted)) or installed_name(wanted) or plain
        return kept or min(damaged, key=damaged.__getitem__, default="")

    def _installed_ns(self) -> tuple[dict[str, int], str]:
        """Map names to times of installation, with the chat models first and in that order. Also
        return why the store cannot be read, or ""."""
        store, encoders, found = self._store, Encoders(self._store), {}
        try:
            for shelf, names in ((store, store.in_order()), (encoders, encoders.names())):
                for name in names:
                    with contextlib.suppress(FileNotFoundError):  # removed a moment ago
                        found[name] = shelf.installed_ns(name)
        except (CoeldError, OSError) as exc:
            return found, str(exc)
        return found, ""

    async def _describe(self, name: str) -> Installed | None:
        def read(store: Store) -> Installed:
            if name in store.names():
                return _chat_model(store.manifest(name), store)
            return _embedding_model(Encoders(store).manifest(name))

        try:  # with its own Store, for that keeps the manifests that it has parsed
            found = await asyncio.to_thread(read, Store(self.root))
        except (CoeldError, OSError) as exc:
            self.errors[name] = str(exc)
            log.error("%s is not served: %s", name, exc)
            return None
        self.errors.pop(name, None)
        return found

    async def _delete(self, name: str) -> None:
        """Delete a model. After a failure, or while the store is locked, each scan tries again."""
        for callback in self.before_deletion:
            await callback(name)
        store = Store(self.root)
        try:
            owner = store if await asyncio.to_thread(store.changed, name) else Encoders(store)
            await asyncio.to_thread(owner.remove, name)
            log.info("%s was removed", name)
        except (CoeldError, OSError) as exc:
            if is_store_locked(exc):
                return
            times, _ = await asyncio.to_thread(self._installed_ns)
            if name in times:  # else a daemon that shares the store was first
                self.not_deleted[name] = str(exc)
                self.warn_once(f"{name} cannot be removed", exc)
                return
        self._to_delete.discard(name)


def _embedding_model(manifest: EncoderManifest) -> Installed:
    return Installed(
        manifest.name,
        manifest.release,
        disk_bytes=manifest.bytes,
        context_tokens=manifest.tokens_max,
        dimensions=manifest.dimensions,
        family=manifest.family[:LABEL_CHARS_MAX],
        licence=manifest.licence[:LABEL_CHARS_MAX],
        replaces=manifest.replaces,
    )


def _chat_model(manifest: Manifest, store: Store) -> Installed:
    demand = manifest.demand()
    template, tokenizer = "", b""
    with contextlib.suppress(OSError):  # it is fetched again when the model is opened
        if manifest.chat_template:
            template = store.blob_path(manifest.chat_template).read_text("utf-8", "replace")
        tokenizer = store.blob_path(manifest.tokenizer).read_bytes() if manifest.tokenizer else b""
    entry = entry_for(manifest.source)
    token_bytes, state_bytes = request_sizes(demand)
    return structs.replace(
        sized(demand),
        disk_bytes=sum(ref.bytes for ref in manifest.blobs()),
        context_tokens=manifest.shape.context_max,
        kv_bytes_per_token=token_bytes,
        kv_bits=demand.kv_bits,
        state_bytes=state_bytes,
        can_think=can_think(template) and not (entry and entry.never_reasons),
        can_switch_thinking=can_switch_thinking(template),
        can_see=manifest.vision is not None,
        large_images=large_image_costs(manifest.vision) if manifest.vision else (),
        can_insert=can_insert(tokenizer),
        parameters=parameter_count(manifest),
        quantization=quantization(manifest),
        family=manifest.shape.family[:LABEL_CHARS_MAX],
        licence=manifest.licence[:LABEL_CHARS_MAX],
        has_draft_head=manifest.draft_head is not None,
        store_format=manifest.format,
        replaces=manifest.replaces,
    )
