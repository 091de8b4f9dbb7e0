"""The models in this device's store, as the node needs them: watched for changes, and deleted."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from coeld.common.demand import Installed
from coeld.common.errors import CoeldError
from coeld.common.store.manifest import Manifest
from coeld.common.store.store import Store
from coeld.engine.text.dialects import can_think
from coeld.swarm.events import Event, ModelDeleted, StoreListed
from coeld.swarm.update.residency import least_bytes

LOOK_S: Final = 1.0
"""Between two looks at the store, which `coeld model` changes without telling the daemon."""

log = logging.getLogger(__name__)


class Library:
    """`scan` it once, then `run` it."""

    def __init__(self, root: Path, configured: str, emit: Callable[[Event], None]) -> None:
        """`configured`: model.name."""
        self.root, self._configured, self._emit = root, configured, emit
        self.listed = StoreListed((), "", False)
        self.errors: dict[str, str] = {}
        """Why a model cannot be listed; under "", why the store cannot."""
        self.not_deleted: dict[str, str] = {}
        """Why a model could not be deleted."""
        self._read: dict[str, tuple[int, Installed | None]] = {}
        """By name: when the model was installed, and what it is unless it is damaged."""
        self._doomed: list[str] = []
        self._woken, self._scanning = asyncio.Event(), asyncio.Lock()
        emit(self.listed)

    def delete(self, name: str) -> None:
        self._doomed.append(name)
        self._woken.set()

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._woken.wait(), LOOK_S)
            self._woken.clear()
            while self._doomed:
                await self._delete(self._doomed.pop())
            await self.scan()

    async def scan(self) -> None:
        """Tell the node if the store has changed. Manifests are parsed in a thread."""
        async with self._scanning:
            times = self._installed_ns()
            self._read = {n: was for n, was in self._read.items() if times.get(n) == was[0]}
            for name in times.keys() - self._read.keys():
                self._read[name] = times[name], await asyncio.to_thread(self._describe, name)
            self.errors = {n: why for n, why in self.errors.items() if not n or n in times}
            models = tuple(model for _, (_, model) in sorted(self._read.items()) if model)
            listed = StoreListed(models, self._default(), bool(self._configured))
            if listed != self.listed:
                self.listed = listed
                self._emit(listed)

    def _default(self) -> str:
        """model.name, or else the chat model that was installed first."""
        chat = {n: at for n, (at, m) in self._read.items() if not (m and m.dimensions)}
        kept = self.listed.default if self.listed.default in chat else ""
        return self._configured or kept or min(chat, key=lambda n: (chat[n], n), default="")

    def _installed_ns(self) -> dict[str, int]:
        store, found = Store(self.root), {}
        try:
            for name in store.names():
                with contextlib.suppress(FileNotFoundError):  # removed a moment ago
                    found[name] = store.installed_ns(name)
            self.errors.pop("", None)
        except (CoeldError, OSError) as exc:
            self.errors[""] = str(exc)
        return found

    def _describe(self, name: str) -> Installed | None:
        store = Store(self.root)  # its own, for a store keeps the manifests that it has parsed
        try:
            found = _chat_model(store.manifest(name), store)
        except (CoeldError, OSError) as exc:
            self.errors[name] = str(exc)
            log.error("%s is not served: %s", name, exc)
            return None
        self.errors.pop(name, None)
        return found

    async def _delete(self, name: str) -> None:
        self.not_deleted.pop(name, None)
        try:
            await asyncio.to_thread(Store(self.root).remove, name)
            log.info("%s was removed", name)
        except (CoeldError, OSError) as exc:
            if name in self._installed_ns():  # else a daemon that shares the store was first
                self.not_deleted[name] = str(exc)
                log.error("%s cannot be removed: %s", name, exc)
        await self.scan()
        self._emit(ModelDeleted(name))


def _chat_model(manifest: Manifest, store: Store) -> Installed:
    demand, template = manifest.demand(), ""
    with contextlib.suppress(OSError):  # it is fetched again when the model is opened
        if manifest.chat_template:
            template = store.blob_path(manifest.chat_template).read_text("utf-8", "replace")
    return Installed(
        manifest.name,
        manifest.release,
        disk_bytes=sum(ref.bytes for ref in manifest.blobs()),
        trunk_bytes=demand.trunk_bytes,
        lots_bytes=demand.layers * demand.experts * demand.lot_bytes,
        least_bytes=least_bytes(demand),
        slack_bytes=demand.lot_bytes + demand.reserve_bytes,
        context_tokens=manifest.shape.context_max,
        kv_bytes_per_token=demand.kv_bytes_per_token,
        can_think=can_think(template),
    )
