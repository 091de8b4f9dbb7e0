"""Decides which weights of one model this device fetches from the others next.

While the model is not open, the device fetches what it needs to open it, in the version that most
others have. So one device imports a model and the others get it. Once it is open, the order is:

1. Lots that the engine must load. If no device has one, the load fails like any other, and is
   tried again or taken over by another device.
2. Deleting what exceeds the disk's budget (`disk_budget.py`).
3. A newer version (`upgrade.py`).
4. Its share of the open model's draft head, if any member has one (`draft_head_sync.py`).
5. Parts of the open model's n-gram table, if it has one (`table_sync.py`).
6. The rest of the open model, while the disk has room to spare. A device that dies then takes no
   weights with it, and a lot that moves is there already. The order is random, so that disks too
   small for all of it hold different parts.
"""

import asyncio
import contextlib
import logging
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from coeld.agent.support.tasks import aligned_delay_s, run_until, wait_at_most
from coeld.agent.weights.adoption import adopt
from coeld.agent.weights.blob_index import BlobIndex
from coeld.agent.weights.disk_budget import NO_CLAIMS, DiskBudget
from coeld.agent.weights.downloader import Downloader, Releases
from coeld.agent.weights.draft_head_sync import DraftHeadSync, HeadSources
from coeld.agent.weights.rate import Rate
from coeld.agent.weights.table_sync import TableSync
from coeld.agent.weights.upgrade import Listed, Upgrader
from coeld.errors import CoeldError, DiskFull, FetchFailed, ModelError
from coeld.host.disk_threads import Refresher
from coeld.ids import Lot
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.swarm.events import SlotEvent, StoreChecked, TableChecked
from coeld.swarm.storage.disk import Wanted
from coeld.wire.health import DISK_STALL_S
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.node import LoadFailed, OpenFailed
from coeld.wire.status import NextVersionStatus, WeightsStatus

POLL_S: Final = 1.0
"""An idle device checks this often whether there is something to fetch."""
PARTIAL_LOAD_S: Final = 3.0
"""During a long download, the lots that have arrived are loaded this often. The swarm sees that as
progress, so an answer that needs them waits beyond `engine.patience_s`."""
RETRY_S: Final = 5.0
"""A background job that has failed pauses this long."""
PATIENCE_S: Final = DISK_STALL_S
"""A job that keeps failing for this long is reported to the node as failed."""
COLLECT_S: Final = 10.0
"""The store is checked this often for exceeding its budget, and for missing copies."""

log = logging.getLogger(__name__)


class _SyncJob(Enum):
    """Names the background jobs, which run while no load order waits."""

    FIND_MODEL = auto()
    COLLECT = auto()
    UPGRADE = auto()
    DRAFT_HEAD = auto()
    COPY = auto()


_OPTIONAL_JOBS: Final = _SyncJob.COLLECT, _SyncJob.DRAFT_HEAD, _SyncJob.COPY
"""These scan the store, and nothing waits for them."""


@dataclass(slots=True)
class _JobState:
    succeeded_at_s: float
    due_at_s: float
    error: str = ""


@dataclass(slots=True, eq=False)
class _LoadOrder:
    model: ModelDemand
    lots: tuple[Lot, ...]
    """The lots that the engine has not been told to load yet."""
    form: LotForm


class ModelSync:
    """Works while `run` runs. The other methods may be called at any time in the same loop."""

    def __init__(
        self,
        store: Store,
        name: str,
        incoming: Rate,
        disk_bytes: int,
        holders: Releases,
        releases: Releases,
        listed: Listed,
        wanted: Callable[[], Wanted],
        load: Callable[[Sequence[Lot], LotForm], None],
        emit: Callable[[SlotEvent], None],
        head_sources: HeadSources = lambda _model: [],
        claims: Mapping[str, int] = NO_CLAIMS,
    ) -> None:
        """`disk_bytes` and `claims` configure the DiskBudget. `holders` lists the versions on
        other devices' disks, and `releases` those that are complete."""
        self._store = store
        self._name = name
        self._holders = holders
        self._wanted = wanted
        self._load = load
        self._emit = emit
        self._new_orders: deque[_LoadOrder] = deque()
        """It is not known yet whether the blobs of these orders are here."""
        self._orders: deque[_LoadOrder] = deque()
        """These orders need a download."""
        self._received, self._ordered = asyncio.Event(), asyncio.Event()
        self._missing_blobs = 0
        self._reported: tuple[str, bool] | None = None
        """The node was last told whether the store is complete for this model hash."""
        self.missing_count = Refresher(self._count_missing)
        self._jobs: dict[_SyncJob, _JobState] = {}
        self._index = BlobIndex(store)
        self.budget = DiskBudget(store, self._index, disk_bytes, wanted, claims)
        self._downloader = Downloader(
            store, name, incoming, self.budget, holders, preempted=self._has_orders
        )
        self._upgrader = Upgrader(store, self._downloader, releases, listed, wanted, emit)
        self._table = TableSync(store, self._downloader, self.budget)
        self._draft_head = DraftHeadSync(store, self._index, self._downloader, head_sources, emit)

    @property
    def fetching(self) -> str:
        """Describe the current download for people. The text is empty if there is none."""
        return self._downloader.progress

    @property
    def open_error(self) -> str:
        """Return why the blobs that open the model could not be fetched, or an empty text."""
        return self._error_of(_SyncJob.FIND_MODEL)

    def status(self) -> WeightsStatus:
        """`missing_blobs` is as `missing_count` has last found it."""
        target = self._upgrader.target
        return WeightsStatus(
            fetching=self.fetching,
            download=self._downloader.status(),
            error=self.open_error,
            next=NextVersionStatus(
                version=target.version if target else None, trouble=self._error_of(_SyncJob.UPGRADE)
            ),
            missing_blobs=self._missing_blobs,
            fetched_bytes=self._downloader.rate.taken_bytes,
        )

    def load(
        self, model: ModelDemand, lots: tuple[Lot, ...], form: LotForm = LotForm.RESIDENT
    ) -> None:
        """Have these lots loaded in that form as their blobs arrive. If all are here already, they
        do not wait for earlier orders."""
        self._new_orders.append(_LoadOrder(model, lots, form))
        self._received.set()

    def forget(self) -> None:
        """Drop the load orders, because the engine has gone."""
        self._new_orders.clear()
        self._orders.clear()

    def discard_if_removed(self) -> None:
        """Delete what was fetched for a model after its removal from this store. Call this in a
        thread, once the model is closed."""
        store, manifest = Store(self._store.root), self._index.manifest
        with contextlib.suppress(ModelError, OSError):  # `coeld doctor` reports what stays
            if manifest is None or store.changed(self._name):
                return
            removed_ns = store.manifest_path(self._name).parent.stat().st_mtime_ns
            paths = (store.blob_path(ref) for ref in manifest.blobs() if store.has(ref))
            if blobs := {path.name for path in paths if path.stat().st_ctime_ns >= removed_ns}:
                with store.lock():
                    store.delete(blobs & store.unused_blobs())

    async def run(
        self, model: Callable[[], ModelDemand | None], fetched: Callable[[], object] = lambda: None
    ) -> None:
        """Work until cancelled. `model` returns what the engine has open, or None; `fetched` is
        called when it may have become possible to open it."""
        await run_until(self._check_orders(), self._work(model, fetched))

    def _has_orders(self) -> bool:
        return bool(self._new_orders or self._orders)

    def _count_missing(self) -> None:
        if manifest := self._index.manifest:
            with contextlib.suppress(OSError):  # the library reports an unreadable store
                blobs = {ref.sha256 for ref in manifest.blobs()}
                self._missing_blobs = len(blobs - self._store.blob_names())

    async def _check_orders(self) -> None:
        """Load each new order whose blobs are here, and queue the others, until cancelled."""
        while True:
            while self._new_orders:
                order, is_here = self._new_orders[0], False
                with contextlib.suppress(ModelError, OSError):  # `_next_order` meets and reports it
                    blobs = await self._index.blobs_of(order.model, order.lots)
                    is_here = not await self._downloader.missing(blobs)
                if order not in self._new_orders:  # `forget` has dropped it
                    continue
                self._new_orders.popleft()
                if is_here:
                    self._load(order.lots, order.form)
                else:
                    self._orders.append(order)
                    self._ordered.set()
            self._received.clear()
            await self._received.wait()

    async def _work(
        self, model: Callable[[], ModelDemand | None], fetched: Callable[[], object]
    ) -> None:
        while True:
            self._ordered.clear()
            opened = model()
            if opened is not None:
                self._jobs.pop(_SyncJob.FIND_MODEL, None)
                await self._report_table(opened)
                if model() is not opened:
                    continue
            if opened is None:
                await self._attempt(_SyncJob.FIND_MODEL, None)
                fetched()
            elif self._orders:
                await self._next_order(opened)
                continue
            elif await self._background_step(opened):
                continue
            await wait_at_most(self._ordered, aligned_delay_s(POLL_S))

    async def _report_table(self, model: ModelDemand) -> None:
        """Report which parts are here. The engine deletes those that it finds damaged."""
        with contextlib.suppress(ModelError, OSError):  # the jobs meet it again, and report it
            if holding := await self._table.holding(await self._index.use(model)):
                self._emit(TableChecked(model.model, holding))

    async def _next_order(self, model: ModelDemand) -> None:
        """Fetch and load the first order's lots. `forget` may drop the order meanwhile."""
        order = self._orders[0]
        try:
            if not await asyncio.to_thread(self._store.changed, model.name):
                # `coeld model rm` has also deleted the trunk, whose shards load with the lots.
                await self._fetch_trunk(await self._index.use(model))
            missing = await self._downloader.missing(await self._index.blobs_of(model, order.lots))
            download = self._downloader.fetch(missing, model.model, f"{len(missing)} experts")
            await run_until(self._load_arrived(model, order), download)
        except (CoeldError, OSError) as exc:
            self._emit(LoadFailed(order.lots, str(exc), isinstance(exc, FetchFailed)))
        else:
            if order in self._orders:
                self._load(order.lots, order.form)
        if order in self._orders:
            self._orders.popleft()

    async def _load_arrived(self, model: ModelDemand, order: _LoadOrder) -> None:
        """Load the order's lots as their blobs arrive, until cancelled."""
        while True:
            await asyncio.sleep(PARTIAL_LOAD_S)
            blobs = await self._index.blobs_of(model, order.lots)
            missing = {ref.sha256 for ref in await self._downloader.missing(blobs)}
            pairs = zip(order.lots, blobs, strict=True)
            arrived = [lot for lot, blob in pairs if blob.sha256 not in missing]
            if 0 < len(arrived) < len(order.lots) and order in self._orders:
                self._load(arrived, order.form)
                order.lots = tuple(sorted({*order.lots} - {*arrived}))

    async def _background_step(self, opened: ModelDemand) -> bool:
        """Run the most urgent job that has something to do. Returns False if none has."""
        for job in _SyncJob.COLLECT, _SyncJob.UPGRADE, _SyncJob.DRAFT_HEAD, _SyncJob.COPY:
            if await self._attempt(job, opened):
                return True
        return False

    async def _attempt(self, job: _SyncJob, opened: ModelDemand | None) -> bool:
        """Run a job if it is due, and return whether it has more to do at once."""
        now = asyncio.get_running_loop().time()
        state = self._jobs.setdefault(job, _JobState(succeeded_at_s=now, due_at_s=now))
        if now < state.due_at_s:
            return False
        try:
            progressed = await self._perform(job, opened)
        except (CoeldError, OSError) as exc:
            lasting = isinstance(exc, DiskFull) or now - state.succeeded_at_s >= PATIENCE_S
            self._report_failure(job, opened, str(exc), lasting)
            state.error = str(exc)
            state.due_at_s = now + RETRY_S
            return False
        state.error = ""
        state.succeeded_at_s = now
        if not progressed and job in _OPTIONAL_JOBS:
            state.due_at_s = now + COLLECT_S
        return progressed

    async def _perform(self, job: _SyncJob, opened: ModelDemand | None) -> bool:
        if job is _SyncJob.FIND_MODEL:
            await self._find_model()
            return False
        assert opened is not None
        if job is _SyncJob.COLLECT:
            await self._index.use(opened)
            await self.budget.make_room(0)
            return False
        if job is _SyncJob.UPGRADE:
            return await self._upgrader.step(opened)
        if job is _SyncJob.DRAFT_HEAD:
            return await self._draft_head.step(opened, self._wanted)
        return await self._copy(opened)

    def _report_failure(
        self, job: _SyncJob, opened: ModelDemand | None, error: str, lasting: bool
    ) -> None:
        """Log each new error, and notify the node of a lasting one."""
        if job in _OPTIONAL_JOBS:
            return
        if lasting and opened:
            self._upgrader.report_failure(opened)
        elif lasting:
            self._emit(OpenFailed(self._name, Failure.of(ModelError(error))))
        if error != self._error_of(job):
            stays = f"on version {opened.version} of" if opened else "without"
            log.warning("this device stays %s %s for now: %s", stays, self._name, error)

    def _error_of(self, job: _SyncJob) -> str:
        return self._jobs[job].error if job in self._jobs else ""

    async def _copy(self, model: ModelDemand) -> bool:
        """Fetch more of the open model: first this device's share, so that fetching overlaps with
        loading, then its standby, the n-gram table, and what only one other device serves."""
        if not await asyncio.to_thread(self._store.changed, model.name):
            return False  # it was removed here, and is open elsewhere
        manifest = await self._index.use(model)
        lots_of = self._index.lots
        blobs = manifest.blobs()
        rest = await self._downloader.missing(blobs)
        if self._reported != (found := (model.model, not rest)):
            self._reported = found
            self._emit(StoreChecked(is_complete=not rest))
        if not rest:
            return False
        await self._table.measure_room(manifest)
        wanted = self._wanted()
        standby = wanted.standby if wanted.settled else ()
        for lots in wanted.kept, standby:
            own = [ref for ref in rest if any(lot in lots for lot in lots_of.get(ref.sha256, ()))]
            if own:
                return await self._downloader.fetch_optional(manifest, own)
        if not wanted.settled:
            return False
        if await self._table.missing(manifest):  # spare experts would take the room it may need
            return await self._table.fetch(manifest, wanted.table)
        copies = {sha256: wanted.copies(lots) for sha256, lots in lots_of.items()}
        if 0 < self.budget.limit_bytes < sum(ref.bytes for ref in blobs):
            # A copy that nobody serves may not be deleted, and would block this device's own share.
            rest = [ref for ref in rest if copies.get(ref.sha256) != 0]
        rare = [ref for ref in rest if copies.get(ref.sha256) == 1]
        return await self._downloader.fetch_optional(manifest, rare or rest)

    async def _find_model(self) -> None:
        """Install the version that most devices have. For an installed model, fetch what it cannot
        be opened without, since the engine removes damaged blobs."""
        name = self._name
        if name in await asyncio.to_thread(self._store.names):
            for manifest in await asyncio.to_thread(self._store.versions, name):
                await self._fetch_trunk(manifest)
            return
        counts = Counter(release.model for release, _ in self._holders(name))
        if not counts:
            return
        commonest = min(counts, key=lambda model: (-counts[model], model))
        manifest = await self._downloader.manifest(commonest)
        if manifest.name != name:
            raise FetchFailed(f"what other devices list as {name} is {manifest.name}")
        await self._fetch_trunk(manifest)
        await asyncio.to_thread(adopt, self._store.view(), manifest)
        log.info("%s was fetched from the swarm", manifest.name)

    async def _fetch_trunk(self, manifest: Manifest) -> None:
        missing = await self._downloader.missing(manifest.trunk_blobs() + manifest.text_blobs())
        what = f"{manifest.name}: the shared weights"
        await self._downloader.fetch(missing, manifest.hash, what)
