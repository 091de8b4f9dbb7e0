"""One model, opened on this device: weights, KV cache, tokenizer and scheduler.

The daemon's engine, `coeld bench` and `coeld eval` all put it together here, so that
what is measured is what runs.
"""

import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, Literal

from coeld.engine.core.drafter import Drafter
from coeld.engine.core.ngram_prefetch import RowPrefetcher
from coeld.engine.core.scheduler import Scheduler
from coeld.engine.model.activity import Activity
from coeld.engine.model.draft_head import DraftHeadShare
from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.kv_cache import disk_cache
from coeld.engine.model.kv_cache.checkpoints import cache_for
from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.model.kv_cache.spill import Spiller
from coeld.engine.model.limits import Clock, EngineLimits
from coeld.engine.model.ngram_rows import check_type
from coeld.engine.model.offload.offloader import UNLIMITED, Offloader
from coeld.engine.model.ort.accelerator import Accelerator
from coeld.engine.model.ort.cpu import CpuProvider
from coeld.engine.model.runner import Runner
from coeld.engine.parallel.incoming import IncomingCalls
from coeld.engine.parallel.kv_copies.copier import Copier
from coeld.engine.parallel.kv_copies.fetcher import Fetcher
from coeld.engine.parallel.ngram_lookup import RowLookup
from coeld.engine.parallel.rank import Local
from coeld.engine.parallel.transport.channel import Meetings
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Connection, Introduction
from coeld.engine.parallel.transport.frames import NUMERICS
from coeld.engine.parallel.waits import WaitTuner
from coeld.engine.serving.budget import context_of, is_survivor, lacks_kv_memory, share_memory
from coeld.engine.serving.text.tokenizer import Context, ModelText
from coeld.errors import NoModel, Overloaded, PeerError
from coeld.host import saved_prompts
from coeld.host.heap import give_memory_back
from coeld.host.memory import read_memory
from coeld.ids import Lot, NodeId
from coeld.settings.engine import Backend
from coeld.sizing.context import SpillFault
from coeld.sizing.facts import BATCH_TOKENS_MAX, TOKENIZER_PEAK_BYTES
from coeld.sizing.kv_bits import KvBits, chosen_kv_bits
from coeld.sizing.lot_sets import LotForm, members
from coeld.store.manifest import Manifest, requantized_experts
from coeld.store.shape import attention_bytes, tensor_bytes
from coeld.store.store import Store
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.ipc.stats import Protection
from coeld.wire.layout import ranks
from coeld.wire.routes import RouteTable

ALONE: Final = NodeId("0" * 16)
FLOWING_S: Final = 0.5
"""After this long without a finished batch, requests count as waiting, not as being answered."""
SAVE_S: Final = 1.0
"""A model that is closed gets this long to write the rest of its pages to the disk cache."""
REPLACED: Final = "Another model is being opened: ask again."


class OpenModel:
    """`scheduler` belongs to one thread, and so do changes of `experts`."""

    def __init__(
        self,
        manifest: Manifest,
        store: Store,
        *,
        peers: Peers | None = None,
        activity: Activity | None = None,
        patience_s: float = 10.0,
        kv_bits: KvBits = "auto",
        lazy_text: bool = False,
        on_failure: Callable[[NodeId, PeerError], None] = lambda _node, _error: None,
        clock: Clock = time.monotonic,
        limits: EngineLimits | None = None,
    ) -> None:
        """A device that is alone has no `peers`. `on_failure` is called when a peer fails.
        `clock` times the KV cache and background work; the scheduler uses its route board's."""
        limits = limits or EngineLimits()
        self.manifest, self._store = manifest, store
        self.peers = peers or Peers(Introduction("", manifest.hash, ALONE), 1.0)
        self.peers.on_failure = on_failure
        self.board, self._meetings = self.peers.board, Meetings()
        store.verify(manifest.text_blobs())
        self.text = ModelText(manifest, store, lazy_text)
        self.text.images.peers = self.peers
        give_memory_back()  # reading a vocabulary takes three times what it leaves
        self.runner, self.kv = Runner(manifest, store), cache_for(manifest, clock)
        self._options: EngineOptions | None = None
        """A daemon sets these with `configure`; benchmarks have none."""
        self.context = Context(0, "", "")
        """This limits the length of a daemon's requests."""
        self.requantized_experts = 0
        """The swarm holds this many experts in fewer bits than they are stored in."""
        self.experts = ExpertSet(manifest, store, self.is_answering)
        self.offloader = Offloader(manifest, store, self.experts, lambda: self.kv.bytes)
        self.demand = self.offloader.demand
        self.offloader.measure = self.text.images.encoder.make_room = self.measure_memory
        self.text.images.encoder.cached_bytes = lambda: self.kv.bytes - self.kv.pinned_bytes()
        self.fetcher = Fetcher(self.kv, self.peers, limits)
        activity = activity or Activity(clock)
        parts = self.runner, self.experts, self.kv, self.peers, self.offloader, self.fetcher
        self.draft_head = DraftHeadShare(self.runner, store, self.is_answering)
        self.local = Local(*parts, activity, WaitTuner(), self.draft_head, limits)
        self.copier = Copier(self.local)
        bits = chosen_kv_bits(kv_bits, self.demand.kv_bits)
        self.scheduler = Scheduler(self.local, patience_s, bits)
        if table := manifest.ngram_table:
            check_type(table)
            self.scheduler.ngrams = RowPrefetcher(table, store, self.peers)
        self.gpu = Accelerator(manifest, self.runner.gpu, limits)
        self._cpu_provider: CpuProvider | None = None

    def configure(self, options: EngineOptions, kernels: Callable[[], Kernels]) -> None:
        """Apply a daemon's settings. `kernels` returns the latest measurement."""
        self._options = options
        self.context = context_of(self.demand, options, None)
        self.scheduler.active_max = options.requests_max
        self.scheduler.is_limit_per_stage = not options.requests_max_is_set
        self.scheduler.speculate = options.speculation != "off"
        self.text.images.encoder.speed = lambda: kernels().speeds(routed=False)[1]
        self.measure_memory()
        if options.gpu != "off":
            self.use_gpu("on" if options.gpu == "on" else "auto", options.gpu_memory_mb * 10**6)
        self.use_backend(kernels().backend)
        self._open_disk_cache(options, kernels().name)
        self.kv.on_open = self._measure_as_survivor
        if options.kv_copies_on_disk:
            self.kv.copies.spill = Spiller(
                self.kv, self._store.root, options.disk_reserve_bytes, self.copier.is_computing
            )

    def _open_disk_cache(self, options: EngineOptions, kernels_name: str) -> None:
        form = f"{NUMERICS} {kernels_name}"
        if self.gpu.status.state == "active":
            form += " gpu"
            if options.prefix_cache_disk_mb:
                self.runner.gpu.calls += 1  # the GPU may have computed what earlier starts left
        folder = Path(options.calibration).with_name(saved_prompts.FOLDER)
        if bytes_max := options.prefix_cache_disk_mb * 1_000_000:
            self.kv.disk = disk_cache.DiskCache(
                self.kv, folder, bytes_max, self.manifest.hash, form, options.disk_reserve_bytes
            )

    def close(self) -> None:
        """Fail all requests, and release the connections, the workers and the offloader."""
        self.scheduler.fail_all(NoModel(REPLACED))
        self.copier.close()
        self.fetcher.close()
        self.peers.close()
        self.gpu.close()
        self.text.images.encoder.worker.end()
        self.offloader.close()
        if self.kv.copies.spill:
            self.kv.copies.spill.close()
        if self.kv.disk:
            self.kv.disk.close(SAVE_S)

    def maintain(self, caches: Collection[KVCache]) -> None:
        """Free what has expired. `caches` are those of all models: an idle model's prefix cache
        leaves room for the others' requests to double."""
        self.kv.expire()
        self.peers.expire()
        keys, cached = self.scheduler.latest
        self.copier.maintain(keys[:cached], self.scheduler.kv_bits)
        self.text.images.encoder.close_if_idle()
        self.measure_memory()
        others_bytes = sum(kv.pinned_bytes() for kv in caches if kv is not self.kv)
        if others_bytes and not self.kv.pinned_bytes():
            self.kv.trim(others_bytes)

    @property
    def protection(self) -> Protection | None:
        if (coverage := self.copier.coverage) is None:
            return None
        tokens, protected = coverage
        token_s = self.scheduler.times.prefill_token_s
        return Protection(tokens, protected, (tokens - protected) * token_s if token_s else None)

    @property
    def lacks_kv_memory(self) -> bool:
        setting_bytes = self._options.kv_cache_mb * 1_000_000 if self._options else 0
        return lacks_kv_memory(self.kv, self.scheduler.kv_bits, self.context.tokens, setting_bytes)

    @property
    def spill_fault(self) -> SpillFault:
        return self.kv.copies.spill.fault if self.kv.copies.spill else ""

    def use_backend(self, backend: Backend) -> None:
        """With "onnxruntime", use its CPU provider from now on, unless a GPU has been chosen.
        Raises as `load` does, if experts are loaded."""
        if backend == "onnxruntime" and self.gpu.status.state in ("off", "unavailable", "declined"):
            self._cpu_provider = CpuProvider(self.manifest)
            self.experts.use_backend(self._cpu_provider.open)

    @property
    def backend(self) -> BackendStatus:
        if (gpu := self.gpu.status).state == "active":
            return BackendStatus("onnxruntime", gpu.provider, 1.0, ("what the GPU does not take",))
        if (cpu := self._cpu_provider) is None:
            return BackendStatus()
        held = self.experts.held
        others = {
            "experts that are read from disk": held.on_disk,
            "requantized experts": held.requantized,
            "the draft head": self.draft_head.bytes,
        }
        native_for = *cpu.native_for, *(what for what, some in others.items() if some)
        return BackendStatus("onnxruntime", "CPU", cpu.memory_factor, native_for)

    def use_gpu(self, mode: Literal["auto", "on"], memory_bytes: int = 0) -> None:
        """See Accelerator.start. A GPU gets the largest chunks, which spread its uploads."""
        self.gpu.start(mode, memory_bytes)
        if self.gpu.status.state == "active":
            self.scheduler.chunk_tokens_min = BATCH_TOKENS_MAX

    def is_answering(self) -> bool:
        """Whether tokens flow, for any coordinator. A request that waits for lots, or that was
        thrown back, wants them loaded at full speed."""
        now_s = self.board.clock()
        if now_s - self.board.guest_token_s < FLOWING_S:
            return True
        flowing = now_s - self.scheduler.turned_s < FLOWING_S
        return flowing and any(r.stalls.since_s is None for r in list(self.scheduler.active))

    def follow(self, table: RouteTable) -> None:
        """Adopt a route table. Any thread may call this."""
        self.requantized_experts = requantized_experts(self.manifest, table.requantized)
        self.scheduler.router.follow(table)
        self.board.pin(table)
        self.copier.follow(table)
        self.draft_head.assigned = table.draft_head
        may_draft = self._options is None or self._options.speculation == "auto"
        if may_draft and table.draft_head is not None and self.scheduler.drafter is None:
            self.scheduler.drafter = Drafter(self.draft_head, self.board.clock)
        at_risk = table.layout.standby_lots(self.local.me, table.late) if table.layout else 0
        self.offloader.expect_takeover(members(at_risk, self.demand.experts))
        if self.offloader.budget_bytes != table.budget_bytes:
            self.offloader.budget_bytes = table.budget_bytes
            self.measure_memory()
        if self._options is not None:
            self._measure_as_survivor()  # before the weights that it takes over are loaded
            self.context = context_of(self.demand, self._options, table.layout)

    def load(self, lots: Collection[Lot], form: LotForm = LotForm.RESIDENT) -> None:
        """Serve these lots, from disk if they are cold or do not fit.
        Raises LotsDamaged, OSError."""
        self.experts.set_cold(lots, form is LotForm.COLD)
        on_disk = form is LotForm.COLD or (
            form is LotForm.RESIDENT and self.offloader.offloads(lots)
        )
        self.kv.trim(self.experts.bytes_to_load(lots, on_disk))  # weights come first
        if on_disk:
            self.offloader.load(lots)
        else:
            self.experts.load(lots, requantized=form is LotForm.REQUANTIZED)
            self.experts.make_resident(lots)
            self.offloader.pool.discard(lots)
        if form is LotForm.COLD:
            self.experts.offload(lots)
            self.offloader.rebalance()  # their holder may be late already

    def drop(self, lots: Collection[Lot]) -> None:
        """Free these lots. A stage that still uses them is refused at its next pass."""
        self.experts.drop(lots)
        self.offloader.pool.discard(lots)
        self.offloader.rebalance()

    def load_text(self) -> None:
        """Raises BadModelFile, Overloaded."""
        peak = TOKENIZER_PEAK_BYTES * self.demand.vocab
        self.kv.trim(peak)
        if self.kv.pinned_bytes() and read_memory().available_bytes < peak:
            raise Overloaded("No memory is free for the tokenizer: ask again, or another device.")
        self.text.load()
        give_memory_back()

    def load_draft_head(self) -> None:
        """Load this device's share of the head, if its blobs are here. Raises ModelError,
        OSError."""
        self.draft_head.load(self.kv.trim)
        self.measure_memory()

    def hold_everything(
        self, requantized: Collection[int] = (), budget_bytes: int = UNLIMITED
    ) -> None:
        """Load all experts on this device. Those of `requantized` layers get fewer bits.
        Raises ModelError."""
        lots, self.offloader.budget_bytes = self.demand.lots(), budget_bytes
        self.load([lot for lot in lots if lot.layer in requantized], LotForm.REQUANTIZED)
        self.measure_memory()
        self.load([lot for lot in lots if lot.layer not in requantized])
        self.measure_memory()
        self.offloader.settle()

    def welcome(self, connection: Connection) -> IncomingCalls:
        table = self.manifest.ngram_table
        look_up = RowLookup(table, self._store, self.peers).serve if table else None
        encode, copies = self.text.images.serve, self.copier.service()
        return IncomingCalls(self.local, self._meetings, connection, encode, look_up, copies)

    def measure_memory(self) -> None:
        """Divide the available memory among KV cache, expert pool and GPU, from any thread."""
        options = self._options
        # A measured budget leaves a reserve that holds the vision encoder; a set one does not.
        budget_is_set = options is not None and options.budget_mb > 0
        self.offloader.encoder_bytes = self.text.images.encoder.bytes if budget_is_set else 0
        kv_setting_bytes = options.kv_cache_mb * 1_000_000 if options else 0
        parts, survives = (self.kv, self.offloader), is_survivor(self.kv, self.board.table)
        share_memory(*parts, self.manifest, self.mapped_bytes, kv_setting_bytes, survives)
        self.gpu.maintain()

    def _measure_as_survivor(self) -> None:
        if is_survivor(self.kv, self.board.table):
            self.measure_memory()

    @property
    def weights_bytes(self) -> int:
        unsharded = sum(tensor_bytes(ref) - attention_bytes(ref) for ref in self.manifest.trunk)
        head = self.draft_head.bytes
        return unsharded + self.experts.bytes + self.offloader.pool.bytes + self.mapped_bytes + head

    @property
    def mapped_bytes(self) -> int:
        """Count this device's part of head and embedding, and the vision encoder while open."""
        manifest, shape = self.manifest, self.manifest.shape
        whole = manifest.vocabulary_bytes
        part = whole * len(self.experts.held.weights) // (shape.layers * shape.experts)
        return part + self.text.images.encoder.bytes

    @property
    def plan(self) -> str:
        """Describe the passes in one line. A *cut* is a layer that is not all here."""
        held = self.experts.held
        cuts, route = self.manifest.shape.layers - len(held.whole), self.scheduler.router.route()
        summary = f"1 graph, {cuts} cut{'s' * (cuts != 1)}"
        nodes = ranks(route.stages[0]) if len(route.stages) == 1 else []
        return f"{summary}, {len(nodes)} devices in step" if len(nodes) > 1 else summary
