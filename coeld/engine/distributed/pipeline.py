"""The stages of a route, and batches on their way through them (Huang et al., GPipe, 2019).

Each stage has a thread that takes batches in order, so as many batches as there are stages run at
once. A pipeline is never repaired: after any error it is closed, and the next one finds in the
prefix caches whatever has survived.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, Final, TypeVar

from coeld.common.compression.rows import SENSITIVITY_HOP, Rows, error_allowed
from coeld.common.errors import CacheFull, Interrupted, PeerError, PeerRefused
from coeld.common.ids import NodeId
from coeld.common.routes import Route, RouteTable, Span
from coeld.engine.batch import Batch, Opening, Stage, Usage, agreed
from coeld.engine.distributed.group import GroupStage
from coeld.engine.distributed.partners import LOST_S, Partners
from coeld.engine.distributed.rank import Local, Rank
from coeld.engine.distributed.remote import RemoteStage

REFUSED_S: Final = 0.3
"""As long as news of what a device serves takes."""
T = TypeVar("T")
Pending = Callable[[], Rows]
"""Waits for the outputs of a batch. Raises PeerError."""


class Router:
    """The route table's route, around devices that have failed.

    One that has refused is alive, and only the table was out of date: it is left out until there is
    a new one.
    """

    def __init__(self, partners: Partners, layers: int) -> None:
        self._partners, self._layers = partners, layers
        self._lost: dict[NodeId, tuple[float, RouteTable | None]] = {}
        """When each failed; with the table that had named it, if it refused."""

    def route(self) -> Route:
        now_s, table = time.monotonic(), self._partners.board.table
        for node, (at_s, named_by) in list(self._lost.items()):
            if now_s - at_s >= (REFUSED_S if named_by and named_by is not table else LOST_S):
                del self._lost[node]
        return route_of(table, self._partners.me, self._layers, self._lost)

    def failed(self, node: NodeId, error: PeerError) -> None:
        refused = isinstance(error, PeerRefused)
        self._lost[node] = time.monotonic(), self._partners.board.table if refused else None
        if not refused:
            self._partners.failed(node, error)


def route_of(table: RouteTable | None, me: NodeId, layers: int, lost: Collection[NodeId]) -> Route:
    """A lost device's layers go to one that serves the same span, else to this device."""
    if table is None or not _joined(table.route, layers):
        return (Span(me, 0, layers),)
    reachable = (table.addresses.keys() | {me}) - {*lost}
    route: list[Span[NodeId]] = []
    for span in table.route:
        same = (other.device for other in (span, *table.spans) if other[1:] == span[1:])
        node = next((device for device in same if device in reachable), me)
        first = route.pop().first if route and route[-1].device == node else span.first
        route.append(Span(node, first, span.stop))
    return tuple(route)


def _joined(spans: Route, layers: int) -> bool:
    """Whether each begins where the one before ends, from layer 0 to the last."""
    borders = [0, *(span.stop for span in spans)]
    begins = all(span.first == border for span, border in zip(spans, borders, strict=False))
    return begins and borders[-1] == layers and borders == sorted(set(borders))


def local_stage(local: Local, layers: range, resume: bool, guest: bool = False) -> Stage:
    """The stage that this device computes or leads. Raises PeerError."""
    partners, table = local.partners, local.partners.board.table
    if local.experts.held.whole.issuperset(layers) and not (table and table.group):
        partners.recent[layers] = (partners.me,)
        return Rank(local, layers, None, guest)
    held, former = local.leases.offered, partners.recent.get(layers) if resume else None
    group = partners.group_for(layers, held, former) or partners.group_for(layers, held)
    if group is None:
        raise PeerRefused(local.offloader.trouble or "some have no owner that answers")
    partners.recent[layers] = group.devices
    if len(group.devices) == 1:
        return Rank(local, layers, None, guest)
    return GroupStage(local, layers, group, guest)


class _Inline(Executor):
    """Spares a lone stage the thread switches."""

    def submit(self, work: Callable[..., T], /, *arguments: Any, **_named: Any) -> Future[T]:
        done = Future[T]()
        try:
            done.set_result(work(*arguments))
        except PeerError as exc:
            done.set_exception(exc)
        return done


class Pipeline:
    """The scheduler's thread. Errors of remote stages have their `node` set."""

    def __init__(self, local: Local, route: Route, resume: bool) -> None:
        """Raises PeerError."""
        self._local, self.route = local, route
        threads = (ThreadPoolExecutor(1, "stage") for _span in route)
        self._threads: list[Executor] = [*threads] if len(route) > 1 else [_Inline()]
        made = self._on_all(lambda at: self._stage(route[at], resume))
        self.stages = [each.result() for each in made if each.exception() is None]
        if len(self.stages) < len(route):
            self.close()
            _results(made)

    def open(self, opening: Opening) -> list[list[int]]:
        """For each sequence, how many tokens each stage has cached. Raises PeerError."""
        if self._local.runner.manifest.state_bytes:
            return agreed(self._open, opening)
        return self._open(opening)

    def _open(self, opening: Opening) -> list[list[int]]:
        found = _results(self._on_all(lambda at: self.stages[at].open(opening)))
        return [[*cached] for cached in zip(*found, strict=True)]

    def submit(self, batch: Batch, usage: Usage, stages: int, hidden: Rows | None) -> Pending:
        """Send a batch through the first so many stages. `hidden`: as for Stage.forward."""
        before: Pending | None = None if hidden is None else lambda: hidden
        for at in range(stages):
            started = self._threads[at].submit(self._start, at, batch, before, usage)
            before = partial(self._finish, at, started)
        assert before is not None
        return before

    def free(self, sequence: int) -> None:
        for stage, thread in zip(self.stages, self._threads, strict=True):
            thread.submit(stage.free, [sequence])

    def error_allowed(self, kl_budget: float) -> float:
        """In each transfer: two for every remote stage and every tensor-parallel layer here."""
        transfers = sum(
            2 * len(span.layers) if isinstance(stage, GroupStage) else 2 * (type(stage) is not Rank)
            for span, stage in zip(self.route, self.stages, strict=True)
        )
        return error_allowed(kl_budget, transfers, SENSITIVITY_HOP) if transfers else 0.0

    def lacks_ranks(self) -> bool:
        """Whether the placement now names devices for a stage here that are not in its group."""
        partners = self._local.partners
        if (table := partners.board.table) is None or table.group is None:
            return False
        held = self._local.leases.offered
        own = (span.layers for span in self.route if span.device == partners.me)
        groups = ((partners.group_for(layers, held), partners.recent[layers]) for layers in own)
        return any(group and {*group.devices} - {*now} for group, now in groups)

    def close(self, abort: bool = False) -> None:
        """`abort`: do not wait for the batches that are under way at peers."""
        for stage in self.stages if abort else ():
            stage.abort()
        for thread in self._threads:
            thread.shutdown(cancel_futures=abort)
        for stage in self.stages:
            stage.close()

    def _stage(self, span: Span[NodeId], resume: bool) -> Stage | RemoteStage:
        if span.device == self._local.partners.me:
            return local_stage(self._local, range(span.first, span.stop), resume)
        return RemoteStage(self._local, span, resume)

    def _on_all(self, work: Callable[[int], T]) -> list[Future[T]]:
        def named(at: int) -> T:
            with self._naming(at):
                return work(at)

        futures = [thread.submit(named, at) for at, thread in enumerate(self._threads)]
        wait(futures)
        return futures

    def _start(self, at: int, batch: Batch, before: Pending | None, usage: Usage) -> Pending:
        hidden, stage = None if before is None else before(), self.stages[at]
        with self._naming(at):
            if isinstance(stage, RemoteStage):
                return stage.submit(batch, hidden, usage).result
            out = stage.forward(batch, hidden, usage)
            return lambda: out

    def _finish(self, at: int, started: Future[Pending]) -> Rows:
        result = started.result()
        with self._naming(at):
            return result()

    @contextlib.contextmanager
    def _naming(self, at: int) -> Iterator[None]:
        """Say whom to route around: a remote stage that cannot go on by itself."""
        try:
            yield
        except PeerError as exc:
            device = self.route[at].device
            blameless = device == self._local.partners.me or isinstance(
                exc, CacheFull | Interrupted
            )
            exc.node = None if blameless else device
            raise


def _results(futures: Sequence[Future[T]]) -> list[T]:
    """Raises the first error that names a device, else the first."""
    errors = [error for each in futures if (error := each.exception()) is not None]
    if errors:
        raise max(errors, key=lambda error: getattr(error, "node", None) is not None)
    return [each.result() for each in futures]
