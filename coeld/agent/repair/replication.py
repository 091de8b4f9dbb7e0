"""Fetches from other devices what no open chat model asks for (coeld.agent.weights.sync).

That is a copy of every embedding model, reranker and fallback of an alias, so that they survive any
device; manifests that are damaged here; and the damaged weights of models that are closed.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.repair.file_check import Damage
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import aligned_delay_s
from coeld.agent.weights.adoption import adopt
from coeld.agent.weights.copies import Copies, find_copies
from coeld.agent.weights.exchange import fetch, fetch_manifest, lacking
from coeld.agent.weights.library import Library
from coeld.agent.weights.transfers import Transfers
from coeld.errors import CoeldError, DiskFull, FetchFailed, ModelError, is_store_locked
from coeld.store.damage import AnyManifest, files_of
from coeld.store.encoders import Encoders, parse_encoder_manifest
from coeld.store.folders import is_read_only
from coeld.store.manifest import parse_manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store
from coeld.swarm.events import VersionReplaced, WeightsChecked
from coeld.swarm.models.conflicts import loses_name
from coeld.units import size_text
from coeld.wire.demand import Installed, Release

POLL_S: Final = 1.0
RETRY_S: Final = 10.0

log = logging.getLogger(__name__)


class Replication:
    """Works while `run` runs."""

    def __init__(
        self, library: Library, node: NodeWatch, transfers: Transfers, slots: Sequence[ModelClient]
    ) -> None:
        self._library, self._node, self._transfers, self._slots = library, node, transfers, slots
        self.damaged_manifests: set[str] = set()
        self.swarm_models: frozenset[str] = frozenset()
        """The catalogue keeps the names of all members' models here, also of those away."""
        self._missing: dict[str, tuple[Release, list[BlobRef]]] = {}
        """Lists, by model, the files that were deleted as damaged and have not come back."""
        self._copied: dict[str, Release] = {}
        """These fallbacks were found to be complete here."""
        self._copying: dict[str, AnyManifest] = {}
        """Caches the manifests of the other fallbacks."""
        self.unstored: dict[str, int] = {}
        """Maps each fallback that does not fit this device's disk to the bytes that are missing."""
        self._noting = asyncio.Lock()
        self._retry_at_s: dict[str, float] = {}
        """Has an entry for each model whose last step failed."""

    def can_fetch(self, name: str) -> bool:
        """Returns whether another device has the model, and the last attempt has not failed."""
        served = self._node.view.models.served.get(name)
        return bool(served and self._transfers.holders(served)) and name not in self._retry_at_s

    async def copies(self, name: str) -> Copies:
        """Asks the other members what they have of a model. Raises ModelError, OSError."""
        own, served = self._own(name), self._node.view.models.served.get(name)
        is_another = own and served and loses_name(own, served)
        if (wanted := own if is_another else served or own) is None:
            return Copies()
        holders = self._transfers.holders(wanted)
        return await find_copies(self._library.store_view(), own, wanted, holders)

    def lost_files(self) -> list[Damage]:
        """Returns one file of each model that lacks some which cannot be fetched."""
        found = []
        for name, (_release, refs) in self._missing.items():
            if (own := self._own(name)) and not self.can_fetch(name):
                advice = f"Switch on a device that has {name}, or repeat its `coeld model add`."
                found.append(Damage(str(self._files(own).blob_path(refs[0])), advice, name))
        return found

    async def scrubbed(self, damaged: Mapping[str, list[BlobRef]]) -> None:
        """Takes the result of a scrub. Loads that failed before it may now succeed."""
        await self._note_missing(damaged)
        if await asyncio.to_thread(is_read_only, self._library.root):
            return
        for slot in self._slots:
            if self.can_fetch(slot.name):
                slot.emit(WeightsChecked())

    async def find_incomplete_encoders(self) -> None:
        """Notes the files of embedding models that are gone: the engine deletes damaged ones."""
        await self._library.scan()
        encoders = Encoders(self._library.store_view())
        for name in await asyncio.to_thread(encoders.names):
            with contextlib.suppress(ModelError):
                manifest = await asyncio.to_thread(encoders.manifest, name)
                await self._note_missing({name: [*manifest.files()]})

    async def run(self) -> None:
        """Works until cancelled."""
        while True:
            await self._note_missing({})
            self._forget_former_fallbacks()
            for name, served in self._node.view.models.served.items():
                if not self._library.has_scanned or "" in self._library.errors:  # disk unmounted
                    break
                if time.monotonic() < self._retry_at_s.get(name, 0):
                    continue
                try:
                    await self._step(served)
                    self._retry_at_s.pop(name, None)
                except (CoeldError, OSError) as exc:
                    if is_store_locked(exc):
                        continue
                    self._retry_at_s[name] = time.monotonic() + RETRY_S
                    self._library.warn_once(f"this device's copy of {name} is not up to date", exc)
            await asyncio.sleep(aligned_delay_s(POLL_S))

    async def _step(self, served: Installed) -> None:
        name, own = served.name, self._own(served.name)
        if name in self.damaged_manifests or (served.dimensions and await self._wants_copy(served)):
            await self._install(served)
        elif own and name in self._missing and name not in self._node.view.models.residents:
            await self._fetch(own, self._missing[name][1])
            log.info("the damaged files of %s were fetched again", name)
        elif self._is_fallback(name) and not (own and self._copied.get(name) == served.release):
            await self._copy_fallback(served)

    def _is_fallback(self, name: str) -> bool:
        models = self._node.view.models
        is_listed = any(name in targets[1:] for targets in models.aliases.values())
        return is_listed and name in models.served and not models.served[name].dimensions

    def _forget_former_fallbacks(self) -> None:
        for notes in self._copied, self._copying, self.unstored, self._transfers.claims:
            for name in [name for name in notes if not self._is_fallback(name)]:
                del notes[name]

    async def _copy_fallback(self, served: Installed) -> None:
        """Makes room for all weights, fetches them, and then installs the model. While it is open,
        its slot fetches instead."""
        name, store = served.name, self._library.store_view()
        if not (holders := self._transfers.holders(served)):
            return
        manifest = self._copying.get(name)
        if manifest is None or manifest.release != served.release:
            manifest = self._copying[name] = await self._manifest(served, holders)
        refs = await asyncio.to_thread(lacking, store, files_of(store, manifest)[1])
        await self._make_room_for(name, sum(ref.bytes for ref in refs))

        def is_unwanted() -> bool:
            is_open = name in self._node.view.models.residents
            return is_open or not (self._is_served(served) and self._is_fallback(name))

        if not is_unwanted():
            await fetch(store, refs, holders, self._transfers.incoming, is_unwanted)
        if not is_unwanted():
            await asyncio.to_thread(adopt, store, manifest)
            await self._library.scan()
        elif refs or not self._own(name):
            return
        self._transfers.claims[name] = 0
        self._copied[name] = served.release
        del self._copying[name]

    async def _make_room_for(self, fallback: str, size_bytes: int) -> None:
        """Raises ModelError."""
        if size_bytes:
            await self._require_writable()
        if missing_bytes := await self._transfers.claim(fallback, size_bytes):
            self.unstored[fallback] = missing_bytes
            raise self._disk_full(size_bytes)
        self.unstored.pop(fallback, None)

    async def _wants_copy(self, served: Installed) -> bool:
        if own := self._own(served.name):  # the library first renames one that is in conflict
            return own.release < served.release and not loses_name(own, served)
        declined = await asyncio.to_thread(Encoders(self._library.store_view()).declined)
        return served.release.model not in declined

    async def _install(self, served: Installed) -> None:
        """Installs the swarm's version of a model. A chat model's weights follow when it opens."""
        name, holders = served.name, self._transfers.holders(served)
        if not holders:
            return
        is_new = not self._own(name) and name not in self.damaged_manifests
        await self._require_room(served.disk_bytes if is_new else 0)
        manifest = await self._manifest(served, holders)
        if served.dimensions:
            await self._fetch(served, files_of(self._library.store_view(), manifest)[1])
        if not self._is_served(served):  # removed or updated meanwhile
            return
        await asyncio.to_thread(adopt, self._library.store_view(), manifest)
        self.damaged_manifests.discard(name)
        log.info("%s was fetched from the swarm", name)
        for slot in self._slots:
            if slot.name == name and not served.dimensions:
                slot.emit(VersionReplaced(served.release.model))
        await self._library.scan()

    async def _manifest(self, model: Installed, holders: Sequence[HttpPeer]) -> AnyManifest:
        parse: Callable[[bytes], AnyManifest]
        parse = parse_encoder_manifest if model.dimensions else parse_manifest
        manifest = await fetch_manifest(model.release.model, holders, model.name, parse)
        if (manifest.name, manifest.release) != (model.name, model.release):
            raise FetchFailed(f"what other devices list as {model.name} is another model")
        return manifest

    def _is_served(self, model: Installed) -> bool:
        current = self._node.view.models.served.get(model.name)
        return current is not None and current.release == model.release

    async def _require_room(self, size_bytes: int) -> None:
        """Raises ModelError before a download that could not be saved."""
        await self._require_writable()
        if size_bytes and size_bytes > await self._transfers.room_bytes():
            raise self._disk_full(size_bytes)

    async def _require_writable(self) -> None:
        if await asyncio.to_thread(is_read_only, self._library.root):
            raise ModelError("the store is read-only.")

    def _disk_full(self, size_bytes: int) -> DiskFull:
        limits = self._transfers.disk_settings
        return DiskFull(f"{size_text(size_bytes)} do not fit on the disk within {limits}.")

    async def _fetch(self, model: Installed, refs: Sequence[BlobRef]) -> None:
        files = self._files(model)
        await fetch(files, refs, self._transfers.holders(model), self._transfers.incoming)
        await self._note_missing({})

    async def _note_missing(self, more: Mapping[str, list[BlobRef]]) -> None:
        """Adds files to `_missing`, and drops those that are here or are no longer needed."""
        async with self._noting:
            missing = {}
            for name in {*self._missing, *more}:
                release, refs = self._missing.get(name, (None, []))
                if own := self._own(name):
                    wanted = *(refs if release == own.release else []), *more.get(name, ())
                    with contextlib.suppress(OSError):  # the library reports an unreadable store
                        if left := await asyncio.to_thread(lacking, self._files(own), wanted):
                            missing[name] = own.release, left
            self._missing = missing

    def _own(self, name: str) -> Installed | None:
        return next((model for model in self._library.listed.models if model.name == name), None)

    def _files(self, model: Installed) -> Store:
        return (
            Encoders(self._library.store_view()).files(model.name)
            if model.dimensions
            else self._library.store_view()
        )
