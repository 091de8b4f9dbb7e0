"""One slot of the engine: it opens and closes a model, and owns the two threads that serve it.

The *scheduler* thread starts every request (coeld.engine.serving.jobs) and opens and closes the
model. The *loader* reads experts from disk while answers stream. Slots share the data port and the
kernels' threads.
"""

import gc
import queue
import threading
import time
from collections.abc import Callable, Collection
from copy import copy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, assert_never

from coeld.engine.model.activity import Activity
from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.model.progress import PROGRESS, pausing
from coeld.engine.parallel.transport.client import PING_IDLE_S, Peers
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.parallel.transport.paths import Paths
from coeld.engine.parallel.transport.server import PeerServer
from coeld.engine.parallel.transport.tls import TlsTrust
from coeld.engine.serving.bench.calibrate import KernelCalibration
from coeld.engine.serving.budget import tokenizer_can_wait
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import JobRunner
from coeld.engine.serving.loader import FAILURES, Loader
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.self_test import self_test
from coeld.host import saved_prompts
from coeld.host.heap import give_memory_back
from coeld.ids import ModelHash, NodeId
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.wire.conversations import RecallEntries
from coeld.wire.health import HealthTable
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.ipc.commands import (
    AddRecall,
    CloseSlot,
    HandOver,
    OpenSlot,
    Prepare,
    SlotCommand,
    SlotRequest,
    WatchPeer,
    WithdrawAnswer,
)
from coeld.wire.ipc.events import ContextChanged, GpuChanged, SendEvent, ShareRecall, SlotOpened
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.gpu import GpuStatus
from coeld.wire.ipc.node import (
    BackendChanged,
    CallFailed,
    DropLots,
    KeepWaiting,
    LoadLots,
    OpenFailed,
    PassesTimed,
    ProtectionChanged,
    PruningChanged,
    RequestsCounted,
    RunSelfTest,
    SelfTestEnded,
    SetRoutes,
)
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.pruning import PruningState
from coeld.wire.routes import RouteTable

SHARE_S: Final = 30.0
"""A busy device keeps new entries of its recall this long, because sending slows its answers."""


@dataclass(frozen=True, slots=True)
class SlotServices:
    """All slots of a process share these."""

    options: EngineOptions
    send: SendEvent
    store: Store
    trust: TlsTrust | None
    server: PeerServer
    calibration: KernelCalibration
    paths: Paths
    health: HealthTable
    activity: Activity


class EngineSlot:
    """Run each of `loops` in a thread; they end after `stop`."""

    def __init__(self, index: int, services: SlotServices) -> None:
        self._index = index
        self._services = services
        self._options = services.options
        self._send = services.send
        self._calls = queue.SimpleQueue[Callable[[], None] | None]()
        """The scheduler thread runs these between its turns, until it gets None."""
        self.jobs = JobRunner(
            self._send, self._calls.put, self._options.kl_budget, services.activity
        )
        self._loader = Loader(index, self._send, self._set_loading)
        self._loader.verify = self._verify
        self._kernels_name = ""
        """The model's back end was chosen while these kernels were in use."""
        self.loading = self._wants_text = False
        self._reported_counts = RequestCounts()
        self._reported_gpu = GpuStatus()
        self._reported_backend: BackendStatus | None = None
        self._reported_protection = ProtectionChanged(False, slot=index)
        self._informed: set[NodeId] = set()
        """These members have been sent all that is recalled of conversations."""
        self._share_by_s = 0.0
        self.loops = {"scheduler": self._run_scheduler, "loader": self._loader.run}

    @property
    def model(self) -> OpenModel | None:
        return self.jobs.model

    @property
    def has_requests(self) -> bool:
        """Return whether any request is active, even an optional one."""
        model = self.model
        return model is not None and bool(model.scheduler.active)

    def _save_recall(self) -> None:
        if turns := self.jobs.turns:
            turns.recall.save()

    # The main thread

    def stop(self) -> None:
        self._calls.put(None)
        self._save_recall()
        self._loader.jobs.put(None)

    def change_model(
        self, command: OpenSlot | CloseSlot, after: threading.Event
    ) -> threading.Event:
        """Open or close a model once `after` is set. The returned event is set when it is done."""
        done = threading.Event()

        def change() -> None:
            with PROGRESS.waiting():
                after.wait()
                if isinstance(command, OpenSlot):
                    self._open(command.model, command.hash)
                elif self.model is not None:
                    self._close()
            done.set()

        self._calls.put(change)
        return done

    def handle(self, command: SlotCommand) -> None:
        match command:
            case SetRoutes(table=table):
                self._follow(table)
            case KeepWaiting():
                if (model := self.model) is not None:
                    model.board.progressed()
            case LoadLots(lots=lots, form=form):
                self._loader.jobs.put(partial(self._loader.load, lots, form))
            case DropLots(lots=lots):
                self._loader.jobs.put(partial(self._loader.drop, lots))
            case AddRecall(entries=entries):
                self._calls.put(partial(self._add_recall, entries))
            case WatchPeer(node=node, is_overdue=is_overdue):
                if (model := self.model) is not None:
                    model.peers.ping((node, None), PING_IDLE_S if is_overdue else 0.0)
                    if is_overdue:
                        model.peers.ping_layout()
            case Prepare():
                self._wants_text = True
                self._calls.put(self._tend)
            case RunSelfTest():
                self._calls.put(self._test)
            case WithdrawAnswer(trace_id=trace_id):
                self._calls.put(partial(self.jobs.withdraw, trace_id))
            case HandOver():
                self._calls.put(lambda: self.model.scheduler.hand_over() if self.model else None)
            case _ if isinstance(command, SlotRequest):
                self.jobs.submit(command)
            case _:
                assert_never(command)

    def _follow(self, table: RouteTable) -> None:
        model = self.model
        if model is None or table.model != model.manifest.hash:
            return
        unassigned = (model.draft_head.assigned or 0) & ~(table.draft_head or 0)
        model.follow(table)
        self._send(ContextChanged(self._index, model.context.tokens))
        if unassigned:
            self._loader.jobs.put(self._loader.trim_draft_head)
        if table.schedules:
            self._calls.put(self._adopt_schedules)
        self._calls.put(self._share_recall)

    # The scheduler thread

    def _run_scheduler(self) -> None:
        """Alternate between the calls that have been queued and a turn of the scheduler."""
        while True:
            count = self._calls.qsize()
            if not count and not self.has_requests:
                count = 1  # there is nothing to do but wait for a call
            for _ in range(count):
                if (call := self._next_call()) is None:
                    return
                with PROGRESS.step():
                    call()
            if self.model is not None and self.has_requests:
                with PROGRESS.step():
                    self.model.scheduler.turn()

    def _next_call(self) -> Callable[[], None] | None:
        wait_s = self._services.activity.wait_s if self.jobs.has_optional_work else None
        try:
            return self._calls.get(timeout=wait_s)
        except queue.Empty:
            return self.jobs.start_optional_work

    def _tend(self) -> None:
        """Loading the tokenizer holds the GIL, so it waits until no request uses this device."""
        if self.model is not None:
            self.model.scheduler.rest()
            if self._wants_text and not self.model.kv.pinned_bytes():
                self._wants_text = False
                self.jobs.prepare()

    def _test(self) -> None:
        def report(passed: bool | None) -> None:
            self._send(SelfTestEnded(passed))

        if model := self.model:
            model.scheduler.submit(self_test(model.demand.vocab, model.context.tokens, report))
        else:
            report(None)

    def _adopt_schedules(self) -> None:
        if self.jobs.pruner and self.model and (table := self.model.board.table):
            self.jobs.pruner.adopt(table.schedules)

    def _add_recall(self, entries: RecallEntries) -> None:
        if turns := self.jobs.turns:
            turns.recall.add(entries)

    def _share_recall(self) -> None:
        """Send new entries to all members with the model, and all entries to new members."""
        if not (self.model and self.jobs.turns):
            return
        recall, table = self.jobs.turns.recall, self.model.board.table
        members = table.addresses.keys() - {self._options.node} if table else set()
        for nodes, entries in (
            (members & self._informed, recall.take_news()),
            (members - self._informed, recall.entries()),
        ):
            if nodes and entries:
                self._send(ShareRecall(self.model.manifest.hash, entries, tuple(sorted(nodes))))
        self._informed = members

    def _open(self, name: str, version: ModelHash) -> None:
        services, store = self._services, self._services.store
        try:
            manifest = store.version(name, version) if version else store.manifest(name)
            if self.model is not None and self.model.manifest.hash == manifest.hash:
                self._report_opened(self.model)  # the agent asked twice, since it took long
                return
            if self.model is not None:  # the old version stays if the new one is damaged
                store.verify(manifest.trunk_blobs() + manifest.text_blobs())
                self._close()
            model = self._read_model(manifest)
        except FAILURES as exc:
            self._send(OpenFailed(name, Failure.of(exc), slot=self._index))
            return
        self._kernels_name = services.calibration.kernels.name
        self._reported_backend = None
        model.draft_head.on_missing = self._loader.request_draft_head
        model.runner.speed = services.calibration.work_speed
        model.runner.on_timed = lambda *speeds: self._send(PassesTimed(*speeds, slot=self._index))
        model.configure(self._options, lambda: services.calibration.kernels)
        self._report_backend(model)
        self.jobs.model = self._loader.model = model
        gc.collect()
        gc.freeze()  # else a full collection takes 35 ms, between two tokens
        services.server.serve(
            model.peers.introduction, manifest.shape.residual_width, model.welcome
        )
        self._report_opened(model)
        folder = Path(self._options.calibration).with_name("pruning")
        self.jobs.pruner = Pruner(model, folder, self._report_pruning)
        stem = saved_prompts.conversations_stem(folder.parent, manifest.hash)
        reserve_bytes = self._options.disk_reserve_bytes
        recall = Recall(stem if self._options.prefix_cache_disk_mb else None, reserve_bytes)
        self.jobs.turns = TurnTracker(model.text, recall, model.kv.has_state)
        self._informed = set()
        model.text.images.warn_of_limit()

    def _read_model(self, manifest: Manifest) -> OpenModel:
        options, services = self._options, self._services
        trust, accounts = services.trust, services.server.accounts
        introduction = Introduction(options.swarm, manifest.hash, options.node, trust, accounts)
        peers = Peers(introduction, services.health.deadline_s, services.paths, services.health)
        peers.link_timer.on_timed = self._send
        with pausing(self._send):  # a vocabulary may be read
            return OpenModel(
                manifest,
                services.store,
                peers=peers,
                activity=services.activity,
                patience_s=options.patience_s,
                kv_bits=options.kv_cache_bits,
                lazy_text=tokenizer_can_wait(manifest, options),
                on_failure=lambda node, _error: self._send(CallFailed(node)),
            )

    def _close(self) -> None:
        """Free all memory of the open model, because the next one may need it."""
        assert self.model is not None  # no local name: it would keep the model from being freed
        self.model.close()
        self.jobs.fail_all()
        self._save_recall()
        self._report_backend(self.model)
        closed = self.model.manifest.hash
        self.jobs.model = self._loader.model = self.jobs.pruner = self.jobs.turns = None
        self._services.server.rest(closed)
        loader_is_idle = threading.Event()
        self._loader.jobs.put(loader_is_idle.set)
        loader_is_idle.wait()
        gc.unfreeze()
        gc.collect()
        give_memory_back()

    def _report_opened(self, model: OpenModel) -> None:
        manifest = model.manifest
        self._send(SlotOpened(self._index, manifest.name, manifest.hash, model.context.tokens))

    def _report_pruning(self, state: PruningState) -> None:
        self._send(PruningChanged(state, slot=self._index))

    # The loader thread and the maintenance thread

    def _verify(self, experts: ExpertSet) -> None:
        """Check the kernels, and change the back end if they have failed in any slot."""
        calibration = self._services.calibration
        calibration.verify(experts)
        kernels = calibration.kernels
        if kernels.name != self._kernels_name and (model := self.model) is not None:
            model.runner.read_layers()
            model.use_backend(kernels.backend)
            self._kernels_name = kernels.name

    def _set_loading(self, loading: bool) -> None:
        self.loading = loading
        self._services.activity.mark(self._loader, loading)  # a request may be waiting for it

    def maintain(self, caches: Collection[KVCache]) -> None:
        """Report what has changed and free what has expired, every few seconds."""
        self._report_counts()
        self._report_protection()
        if turns := self.jobs.turns:
            turns.recall.save_if_due()
            is_due = not self._services.activity.busy or time.monotonic() >= self._share_by_s
            if not turns.recall.has_news:
                self._share_by_s = time.monotonic() + SHARE_S
            elif is_due:
                self._calls.put(self._share_recall)
        if (model := self.model) is not None:
            model.maintain(caches)
            if self._wants_text or model.scheduler.pipeline:
                self._calls.put(self._tend)
            self._report_backend(model)
            if self._kernels_name != self._services.calibration.kernels.name and not self.loading:
                self._loader.jobs.put(self._loader.check)

    def _report_counts(self) -> None:
        before, now = self._reported_counts, copy(self.jobs.counts)
        if now != before:
            self._reported_counts = now
            added = RequestsCounted(
                now.requests - before.requests,
                now.prompt_tokens - before.prompt_tokens,
                now.tokens - before.tokens,
                slot=self._index,
            )
            self._send(added)

    def _report_protection(self) -> None:
        now = ProtectionChanged(False, slot=self._index)
        if model := self.model:
            protection = model.protection if self.has_requests else None
            lacks_copies = protection is not None and protection.lacks_copies
            fault, offloading = model.spill_fault, model.offloader.offloading
            now = ProtectionChanged(lacks_copies, fault, offloading, slot=self._index)
        if now != self._reported_protection:
            self._reported_protection = now
            self._send(now)

    def _report_backend(self, model: OpenModel) -> None:
        status = model.gpu.status
        if status != self._reported_gpu:
            self._reported_gpu = status
            self._send(GpuChanged(self._index, status))
        if (backend := model.backend) != self._reported_backend:
            self._reported_backend = backend
            self._send(BackendChanged(backend, slot=self._index))
