"""Runs this device's part of a stage: its sequences' KV pages, and forward passes over them.

Alone, a rank is the whole stage. In a group, its kernels all-reduce with the other ranks twice per
layer (coeld.engine.parallel.mesh).
"""

import contextlib
import math
import time
import traceback
import zlib
from array import array
from collections.abc import Collection, Sequence
from functools import partial
from itertools import chain, islice, zip_longest
from typing import NamedTuple

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.model.activity import Activity
from coeld.engine.model.batch import (
    DRAFT_CANDIDATES,
    TOKEN_MASK,
    Batch,
    DraftOutput,
    DraftStep,
    FetchOrder,
    Opening,
    RowCount,
    Segment,
    Usage,
    expert_limits,
    row_plans,
)
from coeld.engine.model.draft_head import DraftHeadShare, DraftLayer
from coeld.engine.model.experts import ExpertSet, Held
from coeld.engine.model.graphs import Table
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page import BlockTable
from coeld.engine.model.kv_cache.page_format import ShardSet, Share
from coeld.engine.model.limits import EngineLimits
from coeld.engine.model.native import structs
from coeld.engine.model.native.structs import KernelSegment
from coeld.engine.model.ngram_rows import layer_inputs
from coeld.engine.model.offload.offloader import Offloader
from coeld.engine.model.progress import PROGRESS
from coeld.engine.model.runner import Runner
from coeld.engine.model.work_log import WORK_LOG
from coeld.engine.model.work_speed import PassMeter
from coeld.engine.parallel.kv_copies.fetcher import Fetcher, PageFetch
from coeld.engine.parallel.kv_copies.placement import CopySizes
from coeld.engine.parallel.kv_copies.restore import Restorer
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.micro_batches import interleaved
from coeld.engine.parallel.pass_inputs import PassInputs
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.waits import WaitTuner
from coeld.errors import CacheFull, FrameError, Interrupted, PeerError, PeerRefused
from coeld.ids import NodeId
from coeld.sizing.lot_sets import LotSet, layer_set
from coeld.store.tail import last_border
from coeld.wire.layout import StageBlocks, shares


class Local(NamedTuple):
    """Bundles what all stages on this device share."""

    runner: Runner
    experts: ExpertSet
    kv: KVCache
    peers: Peers
    offloader: Offloader
    fetcher: Fetcher
    activity: Activity
    waits: WaitTuner
    draft_head: DraftHeadShare
    limits: EngineLimits

    @property
    def me(self) -> NodeId:
        return self.peers.introduction.node

    @property
    def caches_gpu_results(self) -> bool:
        return bool(self.runner.gpu.calls or self.kv.has_gpu_copies)

    def replicated_lots(self, stage: StageBlocks, requantized: Collection[int]) -> LotSet:
        """Return the lots of a stage that are resident here. Raises PeerRefused unless this device
        serves its own blocks, in the bits that the layout wants."""
        held, experts = self.experts.held, self.runner.shape.experts
        usable = held.bits & ~(held.requantized ^ layer_set(requantized, experts))
        if shares(stage, experts).get(self.me, 0) & ~usable:
            raise PeerRefused(self.offloader.readers.error or "its experts are not loaded")
        return usable & ~held.on_disk & layer_set(stage[0].layers, experts)


class Rank:
    """Implements coeld.engine.model.batch.Stage. A `guest` works for another device's requests."""

    def __init__(self, local: Local, layers: range, mesh: Mesh | None, guest: bool) -> None:
        self._local, self.layers, self._mesh, self._guest = local, layers, mesh, guest
        self.tables: dict[int, BlockTable] = {}
        self._lots = mesh.held[mesh.rank] if mesh else layer_set(layers, local.runner.shape.experts)
        self._requantized = local.experts.held.requantized
        self._gpu_calls, self._reuses = 0, False
        self.row_counts = np.zeros((0, len(RowCount)), np.uint32)
        """These are of the last pass; a group's leader has the sum over all ranks."""
        self._fresh: set[int] = set()
        """These sequences are open and have had no pass yet."""
        self._unfetched: dict[int, list[int]] = {}
        """Holds the keys of sequences that lack pages, until `fetch` is called for them."""
        self._fetches: dict[int, PageFetch] = {}
        self._unsealed: Sequence[Segment] = ()
        """These segments of the last pass wait for `seal`."""
        self._newly_sealed: list[tuple[BlockTable, ShardSet]] = []
        """Lists the shards of each page that the last `seal` has added."""
        self._copy_sizes = CopySizes(local.me, mesh.owned if mesh else {local.me: self._lots})
        shape = local.runner.shape
        self._last = layers.stop == shape.layers
        if (layers.start if self._last else layers.stop) > last_border(shape):
            raise PeerRefused("the stage divides layers that share a KV cache")
        self._front = range(layers.start, min(layers.stop, shape.tail_start))
        self._tail = range(self._front.stop, layers.stop)
        """Only tokens with outputs pass these layers (coeld.store.tail)."""
        self._built_for = self._conditions()
        self._meter = PassMeter(local.offloader.demand, layers, len(mesh.held) if mesh else 1)
        self._head: _HeadRank | None = None

    def _conditions(self) -> object:
        held = self._local.experts.held
        return (
            held.bits,
            held.on_disk,
            held.requantized,
            self.native,
            self._local.peers.paths.outdated_s,
        )

    def resume(self) -> None:
        if not self.tables and self._conditions() != self._built_for:
            raise Interrupted("its experts, network paths or key have changed")

    @property
    def native(self) -> bool:
        return self._local.experts.native

    @property
    def offloads(self) -> bool:
        return bool(self._local.experts.held.on_disk & self._lots)

    def open(self, opening: Opening) -> list[int]:
        kv, share = self._local.kv, self._share(opening)
        kv.advance(opening.epoch)
        self.seal()
        sequences = zip_longest(opening.sequences, opening.limits, opening.tenants)
        for (number, keys), limit, tenant in sequences:
            self._end_fetch(number)
            look_up = partial(kv.open, number, share, keys, self._guest, limit, tenant or 0)
            self._use(table := look_up())
            kv.admit(table, len(keys))
            cached_pages = table.length // PAGE_TOKENS
            if cached_pages < len(keys) // PAGE_TOKENS:
                self._unfetched[number] = keys
            if cached_pages < len(keys[:limit]) // PAGE_TOKENS and kv.copies.bytes:
                with contextlib.closing(Restorer(kv, table, keys[:limit])) as restorer:
                    if restorer.restore_local(cached_pages):
                        self._use(look_up())
            self.tables[number].fallback = opening.fallback
        for (number, _keys), ends in zip(opening.sequences, opening.shared_prefixes, strict=False):
            kv.keep_resumable(self.tables[number], ends)
        return [self.tables[number].length for number, _keys in opening.sequences]

    def fetch(self, order: FetchOrder) -> set[int]:
        pending = {*filter(self._poll_fetch, self._fetches.keys() & order.sequences)}
        for number in self._unfetched.keys() & order.sequences:
            keys = self._unfetched.pop(number)
            if fetch := self._local.fetcher.start(self.tables[number], keys, order):
                self._fetches[number] = fetch
                pending.add(number)
        return pending

    def _poll_fetch(self, number: int) -> bool:
        """Return whether it is pending. Raises CacheFull if its pages do not fit beside the other
        sequences, so that the scheduler preempts a request: computed pages would not fit either."""
        fetch = self._fetches[number]
        is_pending = fetch.pending  # first, because the fetch may end at any time
        if not fetch.lacked_memory:
            return is_pending
        if len(self.tables) > 1:
            raise CacheFull("the KV cache has no room for the pages that it fetches")
        if not fetch.is_retry:  # another sequence may have ended since
            self._fetches[number] = fetch.retry()
        return not fetch.is_retry

    def _end_fetch(self, number: int) -> None:
        self._unfetched.pop(number, None)
        if fetch := self._fetches.pop(number, None):
            fetch.close()

    def _use(self, table: BlockTable) -> None:
        if earlier := self.tables.get(table.number):
            self._local.kv.release(earlier)
        self.tables[table.number] = table
        self._fresh.add(table.number)

    def seal(self) -> None:
        """Let the pages that the last pass has filled be copied. In a group, the checksums must
        have agreed. A rank knows that when its leader goes on without a flush."""
        segments, self._unsealed, self._newly_sealed = self._unsealed, (), []
        for each in segments:
            table, final = self.tables[each.sequence], each.position + len(each.keys) - each.draft
            if pages := table.pages[len(table.sealed) : final // PAGE_TOKENS]:
                unsealed = [(page, table.share.all_shards & ~page.sealed) for page in pages]
                self._local.kv.seal(table, final)
                self._newly_sealed += ((table, page.sealed & some) for page, some in unsealed)

    @property
    def has_filled_page(self) -> bool:
        """Return whether the last `seal` has added a page, until `account_copies`."""
        return bool(self._newly_sealed)

    def account_copies(self, usage: Usage) -> None:
        """Add the copies that the whole stage sends of the pages that were just sealed."""
        while self._newly_sealed and (routes := self._local.peers.board.table):
            table, shards = self._newly_sealed.pop()
            size = self._copy_sizes.of_page(table.share.format, routes, table.fallback, shards)
            usage.copy_bytes.append((table.number, size))

    def forward(self, batch: Batch, hidden: Rows | None, usage: Usage) -> Rows:
        started_s = time.monotonic()
        with WORK_LOG.computing(batch.work):
            hidden = self.hidden_states(batch, hidden)
            self.seal()
            out = self.outputs(batch, hidden)
        usage.hidden = hidden if self._last else None
        usage.trunk_s += time.monotonic() - started_s
        usage.gpu_passes += self.used_gpu
        usage.add_row_counts(self.row_counts)
        self.account_copies(usage)
        return out

    def forward_in_group(
        self, batch: Batch, hidden: Rows | None, split: bool
    ) -> tuple[Rows, Rows | None]:
        """Run a pass with the other ranks, and bring its results to the leader. Return the hidden
        states and, on the leader, the logits if the batch has any here. Raises PeerError."""
        assert self._mesh is not None
        self.seal()
        with WORK_LOG.computing(batch.work):
            hidden = self.hidden_states(batch, hidden, split)
            logits = self.outputs(batch, hidden) if batch.logits and self._last else None
        checksum = zlib.crc32(hidden.data)
        return hidden, self._mesh.gather_results(
            checksum, self.used_gpu, logits, batch.top, self.row_counts, batch.floor
        )

    @property
    def used_gpu(self) -> bool:
        """Return whether a GPU was used in the last pass; or at any time, if that built on the
        prefix cache."""
        if self._reuses:
            return self._local.caches_gpu_results
        return bool(self._local.runner.gpu.calls > self._gpu_calls)

    def hidden_states(self, batch: Batch, hidden: Rows | None, split: bool = False) -> Rows:
        """Run the layers, with `split` as two micro-batches. At least one row comes out. Raises
        PeerError."""
        try:
            return self._run(self._local.experts.held, batch, hidden, split)
        except PeerError as error:
            traceback.clear_frames(error.__traceback__)  # they would keep dropped experts in memory
            raise

    def _run(self, held: Held, batch: Batch, hidden: Rows | None, split: bool) -> Rows:
        runner, segments = self._local.runner, batch.segments
        if self._lots & (~held.bits | held.requantized ^ self._requantized):
            raise PeerRefused("experts of these layers have been dropped or requantized")
        if self._mesh and self._mesh.replicas & held.cold_bits:  # a new group does without them
            raise PeerRefused("its replicas of other ranks' experts have left the memory")
        self._gpu_calls = runner.gpu.calls
        self._reuses = any(each.position and each.sequence in self._fresh for each in segments)
        self._fresh.difference_update(each.sequence for each in segments)
        images = [np.array(each.images, np.int64) if each.images else None for each in segments]
        described = [*map(self._extend, segments, images)]
        rows, waits = sum(len(each.keys) for each in segments), self._local.waits
        began_ns = time.monotonic_ns()
        if self._mesh:
            args = self._mesh.begin(held, batch.error, waits.wait_for(rows, batch.trial))
            args.tight = batch.tight
        else:
            args = runner.pass_args(held.experts, held.shards)
        self.row_counts = np.zeros((len(segments), len(RowCount)), np.uint32)
        args.row_counts = self.row_counts.ctypes.data
        args.page = self.tables[segments[0].sequence].share.format.for_kernels
        inputs = self._inputs(batch, hidden, described)
        paging = self._local.offloader.paging if held.on_disk & self._lots else _all_resident
        is_decode = sum(each.outputs for each in segments) == rows and not batch.unscored
        with paging(rows if is_decode else 0) as pager:
            args.pager = pager
            out = (self._run_halves if split else self._run_layers)(self._front, inputs, args)
            if self._tail and inputs.output_rows:
                out = self._run_layers(self._tail, inputs.outputs(out), args)
        busy_ns = time.monotonic_ns() - began_ns
        if self._mesh:
            took = self._mesh.end()
            self._mesh.time_links(self._local.peers.link_timer, rows, took)
            busy_ns = 1000 * took.busy_us
            if batch.trial is not None:
                waits.record(rows, batch.trial, took)
        is_pruned = any(each.pruning for each in segments) and not is_decode
        if not (pager or is_pruned) and len(PROGRESS.steps) <= 1:
            self._time(args, rows, is_decode, busy_ns)
        if self._guest and is_decode:
            self._local.peers.board.guest_token_s = self._local.peers.board.clock()
        self._unsealed = segments
        return out

    def _time(self, args: structs.Pass, rows: int, is_decode: bool, busy_ns: int) -> None:
        """Add a pass to this device's measured speed."""
        runner = self._local.runner
        timed = self._meter.timed(args, rows, is_decode, busy_ns, runner.speed.calibrated)
        if timed is None:
            return
        on_cpu = runner.gpu.calls == self._gpu_calls
        size = is_decode, timed.shows_decode, rows if is_decode else rows.bit_length()
        kind = runner.manifest.hash, self._lots, self._requantized, size, self._mesh is None, on_cpu
        if speed := runner.speed.add(kind, timed.work, timed.took_ns):
            mb_per_s = round(speed) if on_cpu else 0
            runner.on_timed(mb_per_s * timed.shows_decode, mb_per_s * timed.shows_prefill)

    def _run_layers(self, layers: range, inputs: PassInputs, args: structs.Pass) -> Rows:
        runner, segments = self._local.runner, inputs.segments
        described = array("q", chain.from_iterable(inputs.described))
        args.segments, args.segment_count = described.buffer_info()[0], len(segments)
        if any(each.pruning and each.pruning.experts for each in segments):
            limits = expert_limits(segments, runner.shape.layers)
            args.limits, args.pruned_layers = limits.ctypes.data, len(limits)
        if any(each.pruning and any(each.pruning.row_tables) for each in segments):
            ranks = len(self._mesh.held) if self._mesh and args.coarse else 0
            plans = row_plans(segments, runner.shape.layers, ranks)
            args.plans, args.pruned_layers = plans.ctypes.data, len(plans)
        longest = max(each.position + len(each.keys) for each in segments)
        rows = inputs.output_rows or [0]
        table = layer_inputs(runner.manifest, inputs.table_rows, layers)
        return runner.forward(layers, inputs.hidden, args, longest, rows, table, inputs.embedded)

    def _run_halves(self, layers: range, inputs: PassInputs, args: structs.Pass) -> Rows:
        assert self._mesh is not None
        channels, parts = self._mesh.channels, inputs.halves()
        counted: list[structs.Pass] = []

        def run(index: int) -> Rows:
            own = structs.Pass.from_buffer_copy(args)
            own.group = channels[index].address
            out = self._run_layers(layers, parts[index], own)
            counted.append(own)
            return out

        first, second = interleaved(channels, run, self._local.runner.shape.streams is not None)
        args.neuron_rows = sum(each.neuron_rows for each in counted)
        args.context_ns = sum(each.context_ns for each in counted)
        args.own_shards, args.shards_seen = counted[0].own_shards, counted[0].shards_seen
        if self._last and not parts[0].segments[0].outputs:
            return second  # the first returns a row that nobody wants
        return np.vstack([first, second])

    def outputs(self, batch: Batch, hidden: Rows) -> Rows:
        """Return the stage's outputs. Logits cover only this rank's part of the vocabulary."""
        if not self._last:
            return hidden
        hidden = hidden[: sum(segment.outputs for segment in batch.segments)]
        if not batch.logits:
            return hidden
        vocabulary = self._mesh.vocabulary[self._mesh.rank] if self._mesh else None
        return self._local.runner.logits(hidden[batch.unscored :], vocabulary)

    def open_draft_head(self, digest: str) -> bool:
        layer = self._local.draft_head.use()
        if layer is None or layer.digest != digest or not self._last:
            return False
        self._head = self._head or _HeadRank(self._local, layer, self._mesh)
        return self._head.is_loaded

    def draft(self, step: DraftStep, inputs: Rows) -> DraftOutput:
        if self._head is None:
            raise FrameError("a draft without a draft head")
        return self._head.step(step, inputs, self._mesh.works if self._mesh else ())

    def free(self, sequences: Sequence[int]) -> None:
        self.seal()
        self._fresh.difference_update(sequences)
        for number in self.tables.keys() & sequences:
            self._end_fetch(number)
            self._local.kv.release(self.tables.pop(number), ended=True)

    def abort(self) -> None:
        if self._mesh:
            self._mesh.abort()

    def close(self) -> None:
        if self._guest and self.tables:
            self._local.peers.board.guest_token_s = -math.inf
        if self._mesh:
            self._mesh.close()
        if self._head:
            self._head.free([*self._head.tables])
        while self.tables:
            number, table = self.tables.popitem()
            self._end_fetch(number)
            self._local.kv.release(table)

    def _inputs(
        self, batch: Batch, hidden: Rows | None, described: list[KernelSegment]
    ) -> PassInputs:
        runner, segments, embedded = self._local.runner, batch.segments, hidden
        if batch.embedded:
            embedded = np.frombuffer(batch.embedded, np.float32).reshape(-1, runner.shape.hidden)
        elif embedded is None or runner.shape.layer_embedding:
            embedded = runner.embed([key & TOKEN_MASK for each in segments for key in each.keys])
        table_rows = np.frombuffer(batch.ngrams, np.uint8).reshape(len(embedded), -1)
        hidden = embedded if hidden is None else hidden
        return PassInputs(segments, described, hidden, table_rows, embedded)

    def _share(self, opening: Opening) -> Share:
        fmt, layers = self._local.kv.formats[opening.kv_bits], self._front
        shards = np.zeros((fmt.slots[0], fmt.slots[1] - 1), np.bool_)
        own = self._mesh.shards[layers.start : layers.stop] if self._mesh else True
        shards[layers.start : layers.stop] = own
        if (ngrams := self._local.runner.shape.ngrams) and ngrams.layer in layers:
            shards[-1] = True
        return fmt.share(shards)

    def _extend(self, segment: Segment, images: Table | None) -> KernelSegment:
        """Make room for a segment in the KV cache, and describe it to the kernels."""
        self._end_fetch(segment.sequence)
        table = self.tables[segment.sequence]
        self._local.kv.extend(table, segment.position, segment.keys, segment.draft)
        tokens = table.addresses.ctypes.data, segment.position, len(segment.keys)
        spans = (0, 0) if images is None else (images.ctypes.data, len(images))
        pruned = segment.pruning.attention if segment.pruning else (0, 0, 0)
        return KernelSegment(*tokens, *spans, segment.draft, *table.recurrent, *pruned)


class _HeadRank(Rank):
    """Runs a rank's part of the draft head's layer, for one sequence. Its sums travel over the
    rank's own connections. They have no checksum, because no draft changes the text."""

    def __init__(self, local: Local, layer: DraftLayer, mesh: Mesh | None) -> None:
        own = local._replace(runner=layer.runner, experts=layer.experts, kv=layer.kv)
        super().__init__(own, range(1), mesh.of_draft_head(layer) if mesh else None, guest=False)
        self._keys, self._sequence = layer.keys, next(layer.keys)
        self.open(Opening([(self._sequence, [])]))

    @property
    def is_loaded(self) -> bool:
        return not self._lots & ~self._local.experts.held.bits

    def step(self, step: DraftStep, inputs: Rows, works: tuple[int, ...]) -> DraftOutput:
        """Only a group's leader gets the logits. Raises PeerError."""
        runner, mesh, (position, vocabulary) = self._local.runner, self._mesh, step
        known = position <= self.tables[self._sequence].length and vocabulary <= runner.shape.vocab
        if not (known and position < position + len(inputs) <= runner.positions):
            raise FrameError(f"an invalid draft at position {position}")
        if mesh:
            mesh.divide(works, vocabulary)
        segment = Segment(self._sequence, position, [*islice(self._keys, len(inputs))], outputs=1)
        hidden = self.hidden_states(Batch([segment]), inputs)
        if mesh is None:
            return DraftOutput(hidden, runner.logits(hidden, range(vocabulary)))
        own = runner.logits(hidden, mesh.vocabulary[mesh.rank])
        joined = mesh.gather_results(0, False, own, DRAFT_CANDIDATES, self.row_counts)
        return DraftOutput(hidden, own if joined is None else joined)


def _all_resident(_decoded: int) -> contextlib.nullcontext[int]:
    return contextlib.nullcontext(0)
