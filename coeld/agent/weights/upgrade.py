"""Brings the newest version of the open model onto the disk, and reports the progress to the node.

The version may come from the local store or be advertised by other devices. First comes what the
switch needs, with the lots that this device serves now, and then the rest. Older versions are
removed when no device has one open any more.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from dataclasses import replace

from coeld.agent.weights.adoption import adopt
from coeld.agent.weights.downloader import Downloader, Releases, first_batch
from coeld.errors import FetchFailed
from coeld.sizing.facts import ModelDemand
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store
from coeld.swarm.events import ReleaseFound, SlotEvent
from coeld.swarm.models.release import release_of
from coeld.swarm.storage.disk import Wanted
from coeld.wire.records import Release
from coeld.wire.rollout import RolloutProgress

Listed = Callable[[str], Iterable[Release]]
"""Returns the version of a model that the last scan of the store has found, if there is one."""

log = logging.getLogger(__name__)


class Upgrader:
    """Advances the upgrade of one model by one download with each call of `step`."""

    def __init__(
        self,
        store: Store,
        downloader: Downloader,
        releases: Releases,
        listed: Listed,
        wanted: Callable[[], Wanted],
        emit: Callable[[SlotEvent], None],
    ) -> None:
        self._store = store
        self._downloader = downloader
        self._releases = releases
        self._listed = listed
        self._wanted = wanted
        self._emit = emit
        self._installed: Manifest | None = None
        """Caches the newest version in the local store, which was read at `_store_state`."""
        self._store_state: tuple[object, ...] = ()
        self._retired_at: tuple[object, ...] | None = None
        """The store had no older versions at this `_store_state`."""
        self.target: Release | None = None
        """This version is newer than the open one. Its manifest may still be missing."""
        self._target_manifest: Manifest | None = None
        self._invalid: set[Release] = set()
        """These advertised versions did not match their manifests."""
        self._reported: tuple[object, ...] = ()
        """Holds the open version, the target and the progress of the last report."""

    async def step(self, opened: ModelDemand) -> bool:
        """Return whether there was anything to do. Raises CoeldError, OSError."""
        current = release_of(opened)
        if self._is_settled(opened.name, current):
            return False
        manifest = self._target_manifest = await self._newest(opened.name, current)
        if manifest is None:
            await self._remove_older(opened.name, current)
            return False
        if self._reported == (current, manifest.release, RolloutProgress.READY):
            return False
        # FAILED stays until READY, so that the swarm does not wait for this device again.
        if self._reported[:2] != (current, manifest.release):
            self._report(opened, manifest.release, RolloutProgress.FETCHING)
        what = f"version {manifest.version} of {manifest.name}"
        downloader = self._downloader
        if missing := await downloader.missing(self._needed(manifest)):
            parts = f"{len(missing)} parts of {what}"
            await downloader.fetch(first_batch(missing), manifest.hash, parts, background=True)
            return True
        if manifest is not self._installed:
            await asyncio.to_thread(adopt, self._store.view(), manifest)
        rest = await downloader.missing(manifest.blobs())
        with contextlib.suppress(FetchFailed):  # perhaps no device has all of it
            if await downloader.fetch_optional(manifest, rest):
                return True
        log.info("%s is on this device's disk", what)
        self._report(opened, manifest.release, RolloutProgress.READY)
        return True

    def report_failure(self, opened: ModelDemand) -> None:
        """Notify the node that this device cannot get the target version for now."""
        if self.target:
            self._report(opened, self.target, RolloutProgress.FAILED)

    def _report(self, opened: ModelDemand, release: Release, progress: RolloutProgress) -> None:
        report = release_of(opened), release, progress
        if report == self._reported:
            return
        self._reported = report
        manifest = self._target_manifest
        if manifest is not None and manifest.release == release:
            demand = manifest.demand()
        else:  # without its manifest, assume that it needs as much as the open version
            demand = replace(opened, version=release.version, model=release.model)
        self._emit(ReleaseFound(demand, progress))

    def _is_settled(self, name: str, current: Release) -> bool:
        """Return whether the open version is the only one, as far as that is known without the
        disk. Asking the disk takes a thread, which is costly for an idle device."""
        return (
            self.target is None
            and self._retired_at == self._store_state
            and current in self._listed(name)
            and all(release == current for release, _ in self._releases(name))
        )

    def _needed(self, manifest: Manifest) -> list[BlobRef]:
        """Return what the switch needs: the lots served now are likely to be served after it."""
        shape = manifest.shape
        experts = [
            manifest.experts[lot.layer][lot.expert]
            for lot in sorted(self._wanted().kept)
            if lot.layer < shape.layers and lot.expert < shape.experts
        ]
        return manifest.trunk_blobs() + manifest.text_blobs() + experts

    async def _newest(self, name: str, current: Release) -> Manifest | None:
        """Set `target` and return its manifest, or None if the open version is the newest."""
        changed = await asyncio.to_thread(self._store.changed, name)
        self.target = None
        if not changed:  # the model was removed from the store, and is still served
            return None
        if (name, *changed) != self._store_state:
            self._installed = await asyncio.to_thread(self._store.manifest, name)
            self._store_state = name, *changed
        advertised = {release for release, _ in self._releases(name)}
        known = self._installed, self._target_manifest
        local = {each.release: each for each in known if each and each.name == name}
        self._invalid &= advertised
        newest = max(current, *local, *(advertised - self._invalid))
        if newest == current:
            return None
        self.target = newest
        if newest in local:
            return local[newest]
        manifest = await self._downloader.manifest(newest.model)
        if (manifest.name, manifest.version) != (name, newest.version):
            self._invalid.add(newest)
            raise FetchFailed(f"the fetched manifest is not version {newest.version} of {name}")
        return manifest

    async def _remove_older(self, name: str, current: Release) -> None:
        """Remove older versions once no device has one open."""
        in_use = any(release < current for release, _ in self._releases(name))
        if in_use or self._retired_at == self._store_state:
            return
        had_older = await asyncio.to_thread(self._store.view().retire, name)
        self._retired_at = self._store_state
        if had_older:
            log.info(
                "version %d of %s is open everywhere: deleting older ones", current.version, name
            )
