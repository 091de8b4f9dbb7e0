"""The engine process: it carries out the agent's commands and reports events (coeld.wire.ipc).

The main thread reads the commands and hands them to the slot that they name, each of which holds
one model (coeld.engine.serving.slot). The maintenance thread frees memory and measures the kernels
again. Each stage of a pipeline has a thread, and so has each connection from a peer. A bug in the
main thread, the maintenance thread or a slot ends the process: the agent restarts it, and a
half-working engine is worse than none.
"""

import gc
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, assert_never

from coeld.engine.model.activity import Activity
from coeld.engine.model.kv_cache import disk_cache
from coeld.engine.model.progress import PROGRESS, WatchedStore
from coeld.engine.model.threads import use_threads
from coeld.engine.model.worker_client import end_idle_workers, worker_bytes
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.paths import Paths
from coeld.engine.parallel.transport.sent import SENT
from coeld.engine.parallel.transport.server import PeerServer
from coeld.engine.parallel.transport.tls import TlsTrust
from coeld.engine.serving.agent_link import AgentLink
from coeld.engine.serving.bench.calibrate import KernelCalibration
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.slot import EngineSlot, SlotServices
from coeld.engine.serving.text_encoders import TextEncoders
from coeld.host import saved_prompts
from coeld.host.heap import give_memory_back, resident_bytes
from coeld.ids import NodeId
from coeld.trust.accounts import LocalAccounts
from coeld.wire.demand import SLOTS_MAX
from coeld.wire.health import HealthTable
from coeld.wire.ipc.commands import (
    CancelRequest,
    CloseEncoder,
    CloseSlot,
    EngineCommand,
    GetStats,
    OpenSlot,
    Ping,
    RunEncoder,
    SetPaths,
    SlotCommand,
)
from coeld.wire.ipc.events import EngineReady, KernelsMeasured, PeerSilent, Pong
from coeld.wire.ipc.node import HealthChanged, KvMemoryChanged, SetHealth
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.ipc.stats import EngineStats, PeerCalls, RequestCounts
from coeld.wire.routes import ChosenPath

EXIT_BUG: Final = 70
MAINTENANCE_S: Final = 2.0
TRIM_BYTES: Final = 256 << 10
"""An idle engine frees memory once its size has changed by more than this. The maintenance itself
touches a few pages, which every trim would give back again."""
END_S: Final = 0.5
"""The threads get this long to end; the agent kills the process after twice that."""


class Engine:
    def __init__(self, options: EngineOptions, link: AgentLink) -> None:
        """Raises OSError when the data port is taken, and StartError without credentials."""
        self._options = options
        self._link = link
        self._store = WatchedStore(Path(options.store_dir))
        self._trust = TlsTrust(options.credentials) if options.credentials else None
        accounts = LocalAccounts(options.accounts_socket) if options.accounts_socket else None
        self._server = PeerServer(options.host, options.port, self._trust, accounts)
        self._slots: list[EngineSlot] = []
        self._activity = Activity()
        self._embeddings = TextEncoders(self._store, link.send, self._activity)
        self._threads: list[threading.Thread] = []
        self._changed = threading.Event()
        """This is set when the latest open or close is done. They run one at a time, so that
        memory is freed before it is needed."""
        self._changed.set()
        self._stopped = threading.Event()
        self._trimmed_bytes, self._lacks_kv_memory = 0, False
        self._paths = Paths(lambda node: link.send(PeerSilent(node)))
        self._health = HealthTable(options.node, options.call_deadline_ms / 1000, time.monotonic)
        self._health.on_change = lambda finding: link.send(HealthChanged(finding))
        self._server.on_key_change = self._flush_caches

    def run(self) -> None:
        """Serve the agent until it goes away. Raises WorkerError if the kernels cannot be timed."""
        options, send = self._options, self._link.send
        use_threads(options.threads)
        calibration = KernelCalibration(
            Path(options.calibration),
            options.threads,
            lambda new: send(KernelsMeasured(new)),
            options.backend,
        )
        self._services = SlotServices(
            options=options,
            send=send,
            store=self._store,
            trust=self._trust,
            server=self._server,
            calibration=calibration,
            paths=self._paths,
            health=self._health,
            activity=self._activity,
        )
        self._slots = [EngineSlot(index, self._services) for index in range(SLOTS_MAX)]
        for slot in self._slots:
            for name, loop in slot.loops.items():
                self._start(name, loop)
        self._start("embeddings", self._embeddings.run)
        self._start("maintenance", self._keep_maintaining)
        send(EngineReady(self._server.host, self._server.port, calibration.kernels))
        for command in self._link.commands():
            self._handle(command)
        for slot in self._slots:
            slot.stop()
        self._embeddings.stop()
        self._stopped.set()
        self._server.close()
        until_s = time.monotonic() + END_S
        for thread in self._threads:
            thread.join(max(0.0, until_s - time.monotonic()))
        for model in self._models():
            if model.kv.disk:
                model.kv.disk.close(max(0.0, until_s - time.monotonic()))
        self._link.close()

    def _handle(self, command: EngineCommand) -> None:
        match command:
            case Ping():
                work_factor, steps = self._services.calibration.work_speed.factor, PROGRESS.report()
                sizes = PROGRESS.read_bytes, worker_bytes()
                self._link.send(Pong(self._options.threads, work_factor, steps, *sizes))
            case SetHealth(finding):
                self._health.merge(finding)
                for model in self._models() if self._health.is_return(finding) else ():
                    model.kv.returns.note(finding.node, finding.at_s)
            case SetPaths(paths, mb_per_s):
                self._paths.mb_per_s = mb_per_s
                self._use_paths(paths)
            case GetStats(index):
                self._link.send(self._stats(index))
            case CancelRequest(ident):
                self._embeddings.cancel(ident)
                for slot in self._slots:
                    slot.jobs.cancel(ident)
            case RunEncoder():
                self._embeddings.submit(command)
            case CloseEncoder(name):
                self._embeddings.close_model(name)
            case OpenSlot() | CloseSlot():
                self._changed = self._slots[command.slot].change_model(command, self._changed)
            case _ if isinstance(command, SlotCommand):
                self._slots[command.slot].handle(command)
            case _:
                assert_never(command)

    def _use_paths(self, chosen: Mapping[NodeId, ChosenPath | None]) -> None:
        for node in self._paths.update(chosen):
            for model in self._models():
                model.peers.forget_link(node)

    def _start(self, name: str, loop: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=_fatal(loop), name=name, daemon=True))
        self._threads[-1].start()

    # Any thread

    def _models(self) -> list[OpenModel]:
        return [model for slot in self._slots if (model := slot.model)]

    def _flush_caches(self) -> None:
        """The swarm's key changes when a device is removed. Any page may depend on its results."""
        self._paths.outdate()
        for model in self._models():
            model.kv.flush()
        folder = Path(self._options.calibration).with_name(saved_prompts.FOLDER)
        self._start("disk-cache", lambda: disk_cache.delete_pages(folder))

    def _passes(self) -> int:
        """Count the forward passes that have begun here, also for other devices."""
        return sum(model.runner.passes for model in self._models())

    def _busy(self) -> bool:
        return self._activity.busy or any(slot.has_requests for slot in self._slots)

    def _keep_maintaining(self) -> None:
        while not self._stopped.wait(MAINTENANCE_S):
            self._maintain()

    def _maintain(self) -> None:
        caches = [model.kv for model in self._models()]
        for slot in self._slots:
            slot.maintain(caches)
        if (
            lacks_kv_memory := any(model.lacks_kv_memory for model in self._models())
        ) != self._lacks_kv_memory:
            self._lacks_kv_memory = lacks_kv_memory
            self._link.send(KvMemoryChanged(lacks_kv_memory))
        end_idle_workers()
        passes = self._passes()
        self._services.calibration.remeasure_if_due(
            lambda: self._busy() or self._passes() != passes
        )
        if not self._busy() and abs(resident_bytes() - self._trimmed_bytes) > TRIM_BYTES:
            gc.collect()  # failed passes leave cycles; an open model is frozen, so this is quick
            give_memory_back()
            self._trimmed_bytes = resident_bytes()

    def _stats(self, index: int | None) -> EngineStats:
        """Sum up memory and requests of all models, and add the details of the one in this slot."""
        models = self._models()
        counts = [slot.jobs.counts for slot in self._slots]
        guest_bytes = sum(each.kv.pinned_bytes(guests_only=True) for each in models)
        idle_times_s = [each.runner.idle_s for each in models]
        stats = EngineStats(
            rss_bytes=resident_bytes(),
            worker_bytes=worker_bytes(),
            weights_bytes=sum(each.weights_bytes for each in models),
            mapped_bytes=sum(each.mapped_bytes for each in models),
            kv_bytes=sum(each.kv.bytes for each in models) - guest_bytes,
            guest_kv_bytes=guest_bytes,
            kv_copy_bytes=sum(each.kv.copies.bytes for each in models),
            kv_spilled_bytes=sum(each.kv.copies.spilled_bytes for each in models),
            copying=any(each.copier.busy for each in models),
            sent_bytes=SENT.totals(),
            preemptions=sum(each.scheduler.preemptions for each in models),
            requests=sum(len(each.scheduler.active) for each in models),
            waiting=sum(len(each.scheduler.waiting) for each in models),
            asked=RequestCounts(
                sum(each.requests for each in counts),
                sum(each.prompt_tokens for each in counts),
                sum(each.tokens for each in counts),
            ),
            refused=self._server.refused,
            idle_s=min((idle_s for idle_s in idle_times_s if idle_s is not None), default=None),
        )
        model = None if index is None else self._slots[index].model
        if model is not None:
            stats.kv_limit_bytes = model.kv.limit_bytes
            stats.kv_bits = model.kv.formats[model.scheduler.kv_bits].bits
            stats.auto_kv_bits = model.kv.formats[model.demand.kv_bits].bits
            stats.protection = model.protection
            stats.without_copies = model.copier.left_out
            stats.lots = len(model.experts.lots)
            stats.peers = _peer_calls(model.peers)
            stats.avoided = model.scheduler.router.avoided
            stats.steps = model.plan
            stats.token_us = round(model.scheduler.token_s * 1e6)
            stats.offload = model.offloader.status()
            stats.all_reduce_wait = model.local.waits.stats()
        return stats


def _peer_calls(peers: Peers) -> dict[NodeId, PeerCalls]:
    found = {}
    for node, stats in dict(peers.stats).items():
        times_us = sorted(stats.rtt_us)
        median_us = times_us[len(times_us) // 2] if times_us else None
        found[node] = PeerCalls(stats.calls, stats.failures, stats.late, median_us, stats.stalls)
    return found


def _fatal(loop: Callable[[], None]) -> Callable[[], None]:
    """Run a thread's loop; if it breaks, end the process after the traceback is printed."""

    def guarded() -> None:
        try:
            loop()
        except BaseException:
            traceback.print_exc()
            sys.stderr.flush()
            os._exit(EXIT_BUG)

    return guarded
