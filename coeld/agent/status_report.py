"""Collects `/status` from the agent's parts, and adds the verdict."""

import asyncio
import os
import platform
import time
from collections import defaultdict
from operator import add

import psutil
from msgspec import structs

from coeld import __version__
from coeld.agent.api.monitoring.installs import installs
from coeld.agent.assembly import Parts
from coeld.agent.catalogue.target_choice import fallback_status
from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.support.time_left import TimeLeft
from coeld.diagnosis.devices import describe_devices, incompatible
from coeld.diagnosis.system_facts import system_facts
from coeld.diagnosis.verdict import decide
from coeld.swarm.node_status import describe, token_time
from coeld.wire.bench import DeviceFacts
from coeld.wire.ipc.kernels import KernelTable
from coeld.wire.ipc.stats import EngineStats, RequestCounts
from coeld.wire.status import (
    AgentStatus,
    DaemonStatus,
    EngineStatus,
    FallbackStatus,
    HealthStatus,
    LinkStatus,
    SoftwareVersions,
    Verdict,
)


class StatusReporter:
    def __init__(self, parts: Parts, started_at: float) -> None:
        """The uptime counts from `started_at`, on the event loop's clock."""
        self._parts, self._started_at = parts, started_at
        self._clock = asyncio.get_running_loop().time
        self._time_left: defaultdict[int, TimeLeft] = defaultdict(TimeLeft)

    async def status(self, model: str = "") -> DaemonStatus:
        """`node`, `engine` and `weights` describe one model: this one, if it is open."""
        parts, device = self._parts, self._parts.device
        await device.disk_space.refresh()
        await parts.weights.count_missing((parts.models.client(model) or parts.models.shown).index)
        shown = parts.models.client(model) or parts.models.shown
        models = parts.models.status()
        for each in models:
            each.waiting += parts.queue.held_back(each.name)
            each.reduces_images = parts.models.image_limits.is_reduced(each.name)
        if stats := await parts.engine.stats(shown.index):
            counts = map(structs.astuple, (stats.asked, parts.forwarder.counts))
            stats = structs.replace(stats, asked=RequestCounts(*map(add, *counts)))
            stats.waiting += sum(parts.queue.held_back(each.name) for each in models)
        status = DaemonStatus(
            versions=SoftwareVersions(coeld=__version__, python=platform.python_version()),
            node=describe(parts.node.view.slots[shown.index]),
            models=models,
            fallbacks=self._fallbacks(),
            installs=installs(
                parts.node.view.devices.present,
                parts.installer.latest,
                parts.models.library.importing,
            ),
            requests=parts.queue.status(),
            engine=self._engine(shown, stats),
            health=[
                HealthStatus(row.node, row.condition.value, row.why)
                for row in parts.engine.health.findings()
            ],
            sensors=device.sensors.status(),
            storage=parts.repair.status(),
            pause=device.pause.status(),
            weights=parts.weights.status(shown.index),
            network=parts.members.add_to(parts.reach.status()),
            shared_name=parts.mdns.status() if parts.mdns else None,
            bus=structs.replace(parts.bus.status(), inbox_dropped=device.dropped_messages),
            agent=self._agent(shown),
            verdict=Verdict("starting", ""),  # it is decided below, from the other sections
        )
        parts.members.hide_former_members(status)
        status.devices = describe_devices(status)
        verdict = self._time_left[shown.index].add_to(decide(status, time.time()), self._clock())
        if parts.mdns:  # the verdict log asks for the status whenever it may have changed
            parts.mdns.observe(verdict.state, status.network, bool(incompatible(status)))
        status.verdict = verdict
        return status

    async def facts(self, model: str) -> DeviceFacts:
        """Describe this device for `coeld bench --swarm`, with the back end of this model."""
        parts, system = self._parts, await asyncio.to_thread(system_facts)
        sensors, stats = parts.device.sensors.status(), await parts.engine.stats()
        return DeviceFacts(
            **system,
            memory_bytes=sensors.memory.total_bytes,
            heat=sensors.heat,
            backend=(parts.models.client(model) or parts.models.shown).backend,
            kernels=parts.engine.kernels.name if parts.engine.kernels else "",
            threads=parts.engine.speeds.threads,
            kl_budget=parts.config.engine.kl_budget,
            weights_bytes=stats.weights_bytes if stats else 0,
            open_models=sum(slot.model is not None for slot in parts.engine.slots),
        )

    def _fallbacks(self) -> list[FallbackStatus]:
        parts = self._parts
        labels = {alias.name: alias.label for alias in parts.models.alias_entries()}
        rows = fallback_status(parts.node.view.models, parts.models.fallbacks_used)
        unstored = parts.models.replication.unstored
        for row in rows:
            row.label = labels.get(row.name, "")
            row.not_stored = {name: unstored[name] for name in row.targets[1:] if name in unstored}
        return rows

    def _engine(self, shown: ModelClient, stats: EngineStats | None) -> EngineStatus:
        parts = self._parts
        return EngineStatus(
            pid=parts.engine.pid,
            model=shown.model.name if shown.model else None,
            trouble=shown.open_error if shown.name else parts.models.unavailable_reason,
            failed=bool(shown.name) and shown.failed,
            load_trouble=parts.node.view.slots[shown.index].load_error,
            restarts=parts.engine.restarts,
            context_tokens=(shown.serves or ("", 0))[1],
            kernels=parts.engine.kernels.table() if parts.engine.kernels else KernelTable(),
            backend=shown.backend,
            gpu=shown.gpu,
            links=[LinkStatus(*link) for link in parts.reach.links.measured],
            token=token_time(parts.node.view.slots[shown.index]),
            stats=stats,
        )

    def _agent(self, shown: ModelClient) -> AgentStatus:
        parts, device = self._parts, self._parts.device
        return AgentStatus(
            pid=os.getpid(),
            rss_bytes=psutil.Process().memory_info().rss,
            uptime_s=round(self._clock() - self._started_at, 1),
            default_model=parts.models.default,
            model_source=parts.models.library.source_of(shown.name or parts.models.default),
            budget_is_measured=parts.config.memory.budget_mb == 0,
            spans=parts.config.swarm.spans,
            kv_copies_on_disk=parts.config.engine.kv_copies_on_disk,
            state_dir=str(device.where.state_dir),
            store_dir=str(device.where.store_dir),
            store_listed=parts.models.is_listed,
            store_trouble=parts.models.library.errors.get("", ""),
            socket=str(device.where.socket),
        )
