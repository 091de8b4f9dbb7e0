"""The catalogue of the swarm's models, as the API sees it: their names, aliases and states.

Requests wait for their model in coeld.agent.queueing.request_queue.
"""

import asyncio
import math
import shlex
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from msgspec import structs

from coeld.agent.catalogue.absent import absent_members
from coeld.agent.catalogue.image_limits import ImageLimits
from coeld.agent.catalogue.target_choice import TargetChoice
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.repair.replication import Replication
from coeld.agent.shared_state.replica import Replica
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.agent.weights.library import Library
from coeld.agent.weights.transfers import Transfers
from coeld.diagnosis.verdict import UNLOADED
from coeld.errors import (
    BadRequest,
    ModelError,
    NoModel,
    Starting,
    UnknownModel,
)
from coeld.host.memory import read_memory
from coeld.ids import NodeId
from coeld.importing.sources.names import alias_name, find_name
from coeld.importing.sources.names import model_name as model_name
from coeld.settings.config import Config
from coeld.sizing.context import context_tokens
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.store.encoders import not_for_chat
from coeld.swarm.events import (
    Event,
    SharedTableChanged,
    UnloadRequested,
)
from coeld.swarm.models.conflicts import conflicts, loses_name
from coeld.swarm.models.installs import pending
from coeld.swarm.models.models_view import ModelsView, UseView
from coeld.swarm.models.selection import missing_bytes
from coeld.swarm.table.aliases import defaults_of, next_entry, plain_alias, targets, with_fallbacks
from coeld.swarm.table.deletions import is_deleted, pending_deletions, with_deletion, with_done
from coeld.wire.defaults import NO_DEFAULTS, Defaults
from coeld.wire.demand import Aliases, Installed
from coeld.wire.records import DeviceRecord
from coeld.wire.status import ModelStatus

REMOVE_S: Final = 5.0
"""A removal or an unloading is awaited this long. It continues if answers still use the model."""


class Models:
    """Start with `run`."""

    def __init__(
        self,
        engine: EngineClient,
        node: NodeWatch,
        transfers: Transfers,
        config: Config,
        replica: Replica,
        emit: Callable[[Event], None],
    ) -> None:
        self._engine, self._node, self._transfers = engine, node, transfers
        self._settings, self._emit = config.engine, emit
        self._configured = config.model.name
        self.requests_max = config.engine.requests_max
        engine.embeddings.idle_s = config.model.idle_s or math.inf
        self.library = Library(engine.store, replica, config.model.name, emit)
        self.replication = Replication(self.library, node, transfers, engine.slots)
        self.image_limits = ImageLimits(node, config.engine)
        self._memory_bytes = read_memory().total_bytes
        self._holders: dict[str, tuple[Installed, DeviceRecord]] = {}
        """This maps each name to a device that has it, or to the last one that had it."""
        self.fallbacks_used = Counter[str]()
        self._replica = replica
        replica.on_change = self._table_changed
        self._table_changed()

    async def run(self) -> None:
        """Watch the store until cancelled."""
        await self.library.run(self._after_scan)

    @property
    def _view(self) -> ModelsView:
        return self._node.view.models

    def _table_changed(self) -> None:
        table, digest = self._replica.table, self._replica.digest
        self._emit(
            SharedTableChanged(digest, pending_deletions(table), with_fallbacks(table.aliases))
        )
        self.library.wake()

    async def _after_scan(self) -> None:
        self._confirm_deletions()
        self._engine.embeddings.expire(self._view.served)
        present = self._node.view.devices.present
        self._holders = self._away() | {m.name: (m, r) for r in present for m in r.installed}
        self.replication.swarm_models = frozenset(self._holders)
        for model in self.library.listed.models:
            served = self._view.served.get(model.name, model)
            if loses_name(model, served):
                await self.library.keep(model, is_open=model.name in self._view.residents)

    def _away(self) -> dict[str, tuple[Installed, DeviceRecord]]:
        """Return the models that only devices which are asleep or switched off have."""
        present = {record.origin for record in self._node.view.devices.present}
        unserved = self._holders.keys() - self._view.served.keys()
        return {
            name: (model, holder)
            for name, (model, holder) in self._holders.items()
            if name in unserved
            and holder.origin not in present
            and not is_deleted(self._view.pending_deletions, holder.origin, model)
        }

    # Names and aliases

    @property
    def default(self) -> str:
        """Name the model for requests without one. A device that has none takes the swarm's."""
        if alias := self._view.default_alias:
            return self._view.target(alias)
        return self.library.listed.default or next(iter(self._view.residents), "")

    def listing(self) -> list[Installed]:
        """List the installed models, and then each again under its aliases. Many clients select
        the first entry, so that one answers as a request without a model does."""
        models, aliases = {model.name: model for model in self.installed()}, self.aliases()
        implied = plain_alias(self._replica.table.aliases, self._view.default_alias)
        default = alias_name(self._configured) or implied
        aliased = {
            name: structs.replace(models[to], name=self._label(name))
            for name, to in aliases.items()
        }
        first = [aliased.pop(default)] if default in aliased else []
        return [*first, *models.values(), *aliased.values()]

    def _label(self, name: str) -> str:
        """Return an alias as its owner wrote it."""
        return next((a.label for a in self._replica.table.aliases if a.name == name), "") or name

    def aliases(self) -> dict[str, str]:
        """Map each alias to the name of the model that answers for it now."""
        names = {model.name for model in self.installed()}
        chosen = {alias: self._view.target(alias) for alias in self._view.aliases}
        found = targets(self._replica.table.aliases, names)
        return found | {alias: chosen[alias] for alias in found if chosen.get(alias) in names}

    def alias_entries(self) -> Aliases:
        """Return the stored entries, without those whose name a model has taken."""
        named = self.aliases()
        return tuple(a for a in self._replica.table.aliases if a.name in (a.target, *named))

    def choice(self, wanted: str | None) -> TargetChoice | None:
        """Begin to choose a model, if this name is an alias with fallbacks."""
        alias = alias_name(wanted) if wanted else self._view.default_alias
        if alias not in self._view.aliases:
            return None
        label, used = self._label(alias), self.fallbacks_used
        return TargetChoice(alias, label, self._node, self.context_tokens, self._emit, used)

    def defaults(self, wanted: str | None, model: Installed) -> Defaults:
        """Return the defaults for a request that has found `model` by the name `wanted`."""
        return defaults_of(
            self._replica.table.aliases, alias_name(wanted or self._configured), model.name
        )

    async def set_alias(
        self, name: str, target: str, defaults: Defaults = NO_DEFAULTS, label: str = ""
    ) -> None:
        """Set an alias in the whole swarm; an empty target removes it. Raises CoeldError."""
        entry = next_entry(self._replica.table.aliases, name, target, defaults, label)
        await self.library.add_aliases([entry])
        self.library.wake()

    def installed(self) -> list[Installed]:
        """List the default first, then chat models, embedding models and rerankers."""
        models = [*self._view.served.values(), *(model for model, _ in self._away().values())]
        return sorted(models, key=lambda m: (m.name != self.default, m.kind, m.name))

    @property
    def is_listed(self) -> bool:
        """Whether the store has been scanned, and the node knows the result."""
        return self.library.has_scanned and self._view.store == self.library.listed

    async def refresh(self) -> None:
        """See what `coeld model add` has installed a moment ago, unless the disk stalls."""
        await run_until(self.library.stalled(), self.rescan())

    async def rescan(self) -> None:
        """Work like `refresh`, however long the disk takes."""
        await self.library.scan()
        await self._node.until(lambda: self._view.store == self.library.listed)

    async def find(self, wanted: str | None) -> Installed:
        """Return the named model, or the default, if it can answer. Raises UnknownModel,
        NoModel."""
        found = await self.describe(wanted)
        if found.name not in self._view.served:
            holder = self._holders[found.name][1]
            raise NoModel(
                f"{found.name} is on {holder.name or holder.origin}, which is asleep, switched off "
                "or out of reach. Wake it, or install the model elsewhere with `coeld model add`."
            )
        return found

    async def describe(self, wanted: str | None) -> Installed:
        """Work like `find`, but also return a model whose devices are away."""
        found = self.known(wanted)
        if found is None:
            await self.rescan()
            found = self.listed(wanted)
        if found is not None:
            return found
        installs = self._pending_installs()
        named = wanted or self.default
        installing = find_name(named, installs) if named else next(iter(installs), "")
        if installing:
            raise Starting(f"no model can answer yet: {installs[installing]}")
        name = model_name(wanted or self.default)
        if name == self.default or not (self._view.served or self.default):
            raise NoModel(f"no model can answer yet: {self._why_absent()}")
        if why := self.library.errors.get(name) or self.library.errors.get(""):
            raise NoModel(why)
        raise self.unknown(wanted or "")

    async def find_chat(self, wanted: str | None) -> Installed:
        """Raises as `find` does, and BadRequest."""
        found = await self.find(wanted)
        if found.dimensions:
            raise not_for_chat(found.name)
        return found

    async def find_for(self, kind: str, wanted: str | None) -> Installed:
        """Find an "embedding" model or a "reranker"; the only one needs no name. A chat model must
        be named to stand in for an embedding model. Raises as `find` does, and BadRequest."""
        if not wanted:
            await self.refresh()
        names = [model.name for model in self.installed() if model.kind == kind]
        install = "Install one that `coeld model list` names."
        advice = f"Name one of: {', '.join(names)}." if names else install
        if not wanted and len(names) > 1:  # their results cannot be compared
            raise BadRequest(f"model is missing. {advice}", "model")
        wanted = wanted or "".join(names)
        choice = self.choice(wanted)  # the results of different models do not mix
        found = await self.find(choice.targets[0] if choice else wanted)
        if found.kind != kind and not (wanted and (found.kind, kind) == ("chat", "embedding")):
            needed = "a reranker" if kind == "reranker" else "an embedding model"
            raise BadRequest(f"{found.name} is not {needed}. {advice}", "model")
        return found

    def known(self, wanted: str | None) -> Installed | None:
        """Look a model up by its name or its source, among those of the present devices."""
        return self._among(self._view.served, wanted)

    def listed(self, wanted: str | None) -> Installed | None:
        """Work like `known`, but also return a model whose devices are away."""
        return self._among({model.name: model for model in self.installed()}, wanted)

    def _among(self, models: Mapping[str, Installed], wanted: str | None) -> Installed | None:
        wanted = wanted or self.default
        return models.get(wanted) or models.get(find_name(wanted, models, self.aliases()))

    async def needs_repair(self, model: Installed) -> bool:
        """Whether this device's copy lacks files that it cannot fetch from another device."""
        fetched = not model.dimensions and self._transfers.holders(model)
        return not fetched and await self.library.is_incomplete(model.name)

    def unknown(self, wanted: str) -> UnknownModel:
        names = ", ".join(model.name for model in self.listing()) or "none"
        return UnknownModel(
            f"The model {wanted[:200]!r} is not installed on any device. Installed: {names}. Name "
            "one of these, leave model out, or install it with `coeld model add`."
        )

    def absent_members(self) -> str:
        return absent_members(self._node.view.devices, self._replica.table)

    def _pending_installs(self) -> dict[str, str]:
        here = "is being installed on this device. Ask again when that is done."
        local = {name: f"{name} {here}" for name in self.library.importing}
        return local | pending(self._node.view.devices.present)

    def _why_absent(self) -> str:
        name, root, errors = self.default, self.library.root, self.library.errors
        missing = (
            f"no model {name or 'at all'} is installed in {root}. Install one: `coeld model add "
            f"{name or 'smollm2-135m-instruct'} --store {shlex.quote(str(root))}`. It is opened as "
            "soon as it is there."
        )
        installs = self._pending_installs()
        installing = installs.get(name or next(iter(installs), ""))
        return errors.get("") or errors.get(name) or installing or missing

    # States

    def client(self, name: str) -> ModelClient | None:
        """Return the client of the slot that has this model, even if it is still opening."""
        return next((slot for slot in self._engine.slots if name and slot.name == name), None)

    @property
    def shown(self) -> ModelClient:
        """Choose the slot that /status describes: the default's, or else the first in use."""
        slots = self._engine.slots
        return self.client(self.default) or next((s for s in slots if s.name), slots[0])

    @property
    def unavailable_reason(self) -> str:
        """Explain why no slot has a model, and what to do."""
        if not self.known(None):
            return self._why_absent()
        return UNLOADED if self._view.unloaded else "the default model is being opened"

    @property
    def is_ready(self) -> bool:
        """Whether the default model can answer, or gets its memory at the next request for it. A
        device without a default is ready if it knows of any model."""
        name, view = self.default, self._view
        if name not in view.served:
            return not name and bool(view.served)
        if name not in view.residents or (client := self.client(name)) is None:
            return view.unloaded == name or any(other != name for other in view.residents)
        slot = self._node.view.slots[client.index]
        is_covered = slot.placement is not None and not slot.lacks_memory
        is_loaded = is_covered and client.model is not None and not view.is_loading(name)
        return is_loaded or view.residents[name].is_cramped or (is_covered and slot.dormant)

    @property
    def obstacle(self) -> str:
        """Say, without any name, why the default model is not ready, unless it is just loading."""
        name = self.default
        if not self.is_listed:
            return ""
        if name not in self._view.served:
            if self._pending_installs():
                return "The model's installation has not finished."
            if self.library.errors.keys() & {"", name}:
                return "The model cannot be read."
            if self.installed():
                return "The default model is on none of the present devices."
            return "No model is installed."
        if (client := self.client(name)) is None:
            return ""
        if client.failed:
            return "The model cannot be opened."
        is_short = self._node.view.slots[client.index].lacks_memory
        return "The present devices do not hold the whole model." if is_short else ""

    def context_tokens(self, model: Installed) -> int:
        """Return the model's context length on this device, also while it is closed."""
        client = self.client(self.aliases().get(alias_name(model.name), model.name))
        if client and client.serves:
            return client.serves[1]
        if model.dimensions:
            return model.context_tokens
        settings = self._settings
        sizes = model.context_tokens, model.kv_bytes_per_token, model.state_bytes
        bits = chosen_kv_bits(settings.kv_cache_bits, model.kv_bits)
        return context_tokens(*sizes, settings.context_tokens, self._memory_bytes, bits)

    def state(self, name: str) -> str:
        """Return "closed", "loading" or "open"."""
        if name in self._engine.embeddings.open_until:
            return "open"
        resident = self._view.residents.get(name)
        if resident is None:
            return "closed"
        return "open" if resident.load_s else "loading"

    def expires_in_s(self, name: str) -> float | None:
        """Return the rest of this device's keep-alive for the model, or None if it has no end."""
        until_s = self._engine.embeddings.open_until.get(name, math.inf)
        if until_s < math.inf:
            return max(0.0, until_s - time.monotonic())
        now_s = asyncio.get_running_loop().time()
        left_s = self._view.expires_in_s(name, name == self.default, now_s)
        return max(0.0, left_s) if left_s < math.inf else None

    async def unload(self, name: str, by_owner: bool) -> None:
        """Close a chat model once its answers have ended. Only the owner overrides what other
        devices want. Raises BadRequest."""
        others = self._node.view.devices.others
        keepers = [r.name or r.origin for r in others if name in (w.name for w in r.wants)]
        if keepers and not by_owner and name == self.default and self.state(name) != "closed":
            raise BadRequest(
                f"{name} stays open, because other devices use it or have it as their default: "
                f"{', '.join(keepers)}. To unload it everywhere, ask on the device itself, or with "
                "a key from `coeld key add NAME --manage-models`.",
                "keep_alive",
            )
        self._emit(UnloadRequested(name, default_too=True, everywhere=by_owner))
        if by_owner:
            await self._node.until(lambda: not self._is_open_anywhere(name), REMOVE_S)

    def _is_open_anywhere(self, name: str) -> bool:
        slots = (slot for record in self._node.view.devices.present for slot in record.models)
        return any(slot.versions.name == name for slot in slots)

    def status(self) -> list[ModelStatus]:
        records = self._node.view.devices.present
        kept = conflicts(model for record in records for model in record.installed)
        aliases, rows = self.aliases(), []
        for model in self.installed():
            use = self._view.uses.get(model.name, UseView())
            holders = [r for r in records if any(m.name == model.name for m in r.installed)]
            rows.append(
                ModelStatus(
                    name=model.name,
                    kind=model.kind,
                    default=model.name == self.default,
                    state=self.state(model.name),
                    disk_bytes=model.disk_bytes,
                    devices=sorted(record.origin for record in holders),
                    running=use.running,
                    waiting=use.waiting,
                    conflicts=sorted(name for name in kept if kept[name] == model.name),
                    aliases=[name for name in aliases if aliases[name] == model.name],
                    missing_bytes=missing_bytes(model, records),
                )
            )
        return rows

    # Removal

    async def remove(self, name: str) -> None:
        """Remove it from all members. Raises ModelError if this one cannot delete it."""
        self.library.not_deleted.pop(name, None)
        copies = {
            *self.installed(),
            *(m for r in self._node.view.devices.present for m in r.installed),
        }
        table, members = self._replica.table, self._members()
        for model in copies:
            if model.name == name:
                table = with_deletion(table, model, members)
        self._holders.pop(name, None)
        self._replica.accept(table)  # a full disk must not prevent what frees it
        await self._replica.save()
        await self._node.until(lambda: not self._lingers(name), REMOVE_S)
        if why := self.library.not_deleted.get(name):
            raise ModelError(f"{name} could not be removed from this device: {why}")
        if defaults_of(self._replica.table.aliases, name, name):
            await self.set_alias(name, "")

    def being_removed(self, name: str) -> bool:
        return self._node.view.devices.me.origin in self._deleting(name)

    def _members(self) -> set[NodeId]:
        """A swarm without a key knows only the devices that gossip remembers."""
        devices = self._node.view.devices
        running = {record.origin for record in devices.present}
        if self._replica.key is None:
            return running.union(devices.members)
        return running.union(row.id for row in self._replica.table.members if not row.left)

    def _deleting(self, name: str) -> set[NodeId]:
        """Return the devices that have yet to delete the model."""
        rows = self._replica.table.deletions
        return {row.device for row in rows if row.name == name and not row.done}

    def _lingers(self, name: str) -> bool:
        """Return whether a running device lists the model, or is about to delete it. That can take
        long while answers use it."""
        if name in self.library.not_deleted:
            return False
        present = self._node.view.devices.present
        if any(model.name == name for record in present for model in record.installed):
            return True
        is_answering = any(
            name in record.in_use and record.table_digest == self._replica.digest
            for record in present
        )
        return not is_answering and any(r.origin in self._deleting(name) for r in present)

    def _confirm_deletions(self) -> None:
        if "" in self.library.errors:  # an unreadable store may still have them
            return
        opened = (resident.model for resident in self._view.residents.values())
        held = [*self.library.listed.models, *opened]
        self._replica.accept(
            with_done(self._replica.table, self._node.view.devices.me.origin, held)
        )
