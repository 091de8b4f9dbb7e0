"""Takes batches through the stages of a route (Huang et al., GPipe, 2019).

Each stage has a thread that takes batches in order, so as many batches as there are stages run at
once. A pipeline is never repaired: after any error it is closed, and the next one finds in the
prefix caches whatever has survived.

A stage is a `Rank` on this device, a `GroupStage` that this device leads, or a `RemoteStage`, at
whose other end is one of the first two.

Stages exchange float32 through the coordinator. float16 would change the logits, and direct hops
would need a second way to reply.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, TypeVar

from coeld.compression.rows import SENSITIVITY_HOP, Rows, error_allowed
from coeld.engine.model.batch import (
    Batch,
    DraftOutput,
    DraftStep,
    FetchOrder,
    Opening,
    Stage,
    Usage,
    agreed,
)
from coeld.engine.model.progress import PROGRESS
from coeld.engine.parallel.group import GroupStage
from coeld.engine.parallel.rank import Local, Rank
from coeld.engine.parallel.remote import RemoteStage
from coeld.engine.parallel.router import Route
from coeld.errors import Interrupted, PeerError, PeerRefused
from coeld.ids import NodeId
from coeld.wire.layout import StageBlocks, leader, ranks

T = TypeVar("T")
Pending = Callable[[], Rows]
"""Waits for the outputs of a batch. Raises PeerError."""


def local_stage(
    local: Local, blocks: StageBlocks, requantized: tuple[int, ...], guest: bool
) -> Stage:
    """Build the stage that this device computes or leads. Raises PeerError."""
    if len(ranks(blocks)) > 1:
        return GroupStage(local, blocks, requantized, guest)
    local.replicated_lots(blocks, requantized)
    return Rank(local, blocks[0].layers, None, guest)


class _Inline(Executor):
    """Runs work in the caller's thread, which saves thread switches where nothing overlaps."""

    def submit(self, work: Callable[..., T], /, *arguments: Any, **_named: Any) -> Future[T]:
        done = Future[T]()
        try:
            done.set_result(work(*arguments))
        except PeerError as exc:
            done.set_exception(exc)
        return done


class Pipeline:
    """The scheduler's thread uses it. An error's `node` is the device that failed, if one did."""

    def __init__(self, local: Local, route: Route) -> None:
        """Raises PeerError."""
        self._local, self.route = local, route
        self._failures: dict[NodeId, object] = {}
        """Each device is counted once, although all batches in flight fail with it."""
        self._freeing: list[Future[None]] = []
        """Holds the last `free` of each stage."""
        threads = (ThreadPoolExecutor(1, "stage", PROGRESS.helper()) for _blocks in route.stages)
        self._threads: list[Executor] = [*threads] if len(route.stages) > 1 else [_Inline()]
        made = self._on_all(lambda at: self._stage(route.stages[at]))
        self.stages = [each.result() for each in made if each.exception() is None]
        if len(self.stages) < len(route.stages):
            self.close()
            _results(made)

    def resume(self) -> bool:
        """Return whether it can serve again after being idle. A stale connection blames nobody."""
        both = zip(self.stages, self._threads, strict=True)
        wait(tests := [thread.submit(stage.resume) for stage, thread in both])
        try:
            _results(tests)
        except PeerError:
            return False
        return True

    @property
    def native(self) -> bool:
        return all(stage.native for stage in self.stages)

    @property
    def offloads(self) -> bool:
        return any(stage.offloads for stage in self.stages)

    def fetch(self, order: FetchOrder) -> set[int]:
        """Call Stage.fetch on all stages. Raises PeerError."""
        return set().union(*_results(self._on_all(lambda at: self.stages[at].fetch(order))))

    def open(self, opening: Opening) -> list[list[int]]:
        """Return, for each sequence, how many tokens each stage has cached. Raises PeerError."""
        return agreed(self._open, opening) if self._local.kv.has_state else self._open(opening)

    def _open(self, opening: Opening) -> list[list[int]]:
        found = _results(self._on_all(lambda at: self.stages[at].open(opening)))
        return [[*cached] for cached in zip(*found, strict=True)]

    def submit(
        self, batch: Batch, usage: Usage, stages: range, hidden: Rows | None, inline: bool
    ) -> Pending:
        """Send a batch through some stages. `hidden` is as for Stage.forward. A batch may run
        `inline`, in this thread, if no other is in flight or will be before this one is back.
        Raises PeerError, here or when the result is awaited."""
        if len(self.stages) == 1 or (inline and all(each.done() for each in self._freeing)):
            out = self._run_inline(batch, usage, stages, hidden, inline)
            return lambda: out
        before: Pending | None = None if hidden is None else lambda: hidden

        def start(at: int, before: Pending | None) -> Pending:
            hidden = before() if before else None
            return self._start(at, batch, hidden, usage, inline=False)

        def finish(at: int, started: Future[Pending]) -> Rows:
            return self._call(at, started.result())

        for at in stages:
            before = partial(finish, at, self._threads[at].submit(start, at, before))
        assert before is not None
        return before

    def open_draft_head(self, digest: str) -> bool:
        """Like `draft`, it calls the last stage while no batch is in flight. Raises PeerError."""
        wait(self._freeing)
        return self._call(-1, self.stages[-1].open_draft_head, digest)

    def draft(self, step: DraftStep, inputs: Rows) -> DraftOutput:
        """Raises PeerError."""
        wait(self._freeing)
        return self._call(-1, self.stages[-1].draft, step, inputs)

    def free(self, sequence: int) -> None:
        both = zip(self.stages, self._threads, strict=True)
        self._freeing = [thread.submit(stage.free, [sequence]) for stage, thread in both]

    def error_allowed(self, kl_budget: float) -> float:
        """Return the error allowed in each transfer. There are two for every remote stage and every
        tensor-parallel layer here."""
        transfers = sum(
            2 * len(blocks[0].layers)
            if isinstance(stage, GroupStage)
            else 2 * (type(stage) is not Rank)
            for blocks, stage in zip(self.route.stages, self.stages, strict=True)
        )
        return error_allowed(kl_budget, transfers, SENSITIVITY_HOP) if transfers else 0.0

    def close(self, abort: bool = False) -> None:
        """Close all stages. With `abort`, do not wait for batches that are under way at peers."""
        for stage in self.stages if abort else ():
            stage.abort()
        for thread in self._threads:
            thread.shutdown(cancel_futures=abort)
        for stage in self.stages:
            stage.close()

    def _stage(self, blocks: StageBlocks) -> Stage | RemoteStage:
        if self._local.me in ranks(blocks):
            return local_stage(self._local, blocks, self.route.requantized, guest=False)
        return RemoteStage(self._local, blocks, self.route.requantized)

    def _run_inline(
        self, batch: Batch, usage: Usage, stages: range, hidden: Rows | None, inline: bool
    ) -> Rows:
        for at in stages:
            hidden = self._call(at, self._start(at, batch, hidden, usage, inline))
        assert hidden is not None
        return hidden

    def _on_all(self, work: Callable[[int], T]) -> list[Future[T]]:
        threads = enumerate(self._threads)
        futures = [thread.submit(self._call, at, work, at) for at, thread in threads]
        wait(futures)
        return futures

    def _start(
        self, at: int, batch: Batch, hidden: Rows | None, usage: Usage, inline: bool
    ) -> Pending:
        stage = self.stages[at]
        if isinstance(stage, RemoteStage):
            return self._call(at, stage.submit, batch, hidden, usage, inline)
        out = self._call(at, stage.forward, batch, hidden, usage)
        return lambda: out

    def _call(self, at: int, work: Callable[..., T], *arguments: object) -> T:
        """Run a stage's work. An error names the device to replace: a rank that its leader reports,
        or a remote stage."""
        try:
            return work(*arguments)
        except PeerError as exc:
            device = leader(self.route.stages[at], self._local.me)
            if isinstance(exc, PeerRefused) or device == self._local.me:
                exc.node = exc.node if isinstance(exc, Interrupted) else None
            else:
                mark = object()  # setdefault is atomic, so only one thread finds its own mark
                if self._failures.setdefault(device, mark) is mark:
                    self._local.peers.count_failure(device, exc)
                exc.node = device
            raise


def _results(futures: Sequence[Future[T]]) -> list[T]:
    """Raises the first error that names a device, else the first."""
    errors = [error for each in futures if (error := each.exception()) is not None]
    if errors:
        raise max(errors, key=lambda error: getattr(error, "node", None) is not None)
    return [each.result() for each in futures]
