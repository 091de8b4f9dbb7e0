"""Reads experts from disk while answers stream."""

import logging
import queue
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from coeld.engine.model.experts import ExpertSet, LotsDamaged
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import CoeldError
from coeld.ids import Lot
from coeld.sizing.lot_sets import LotForm
from coeld.wire.ipc.events import SendEvent
from coeld.wire.ipc.node import LoadFailed, LotsLoaded, MissRateMeasured

FAILURES: Final = (CoeldError, OSError, MemoryError)
"""Opening and loading can raise these without a bug: disks and memory fill up, or data is
damaged."""

log = logging.getLogger(__name__)


class Loader:
    """Does the work that other threads put into `jobs`. Call `run` in a thread of its own."""

    def __init__(self, slot: int, send: SendEvent, on_busy: Callable[[bool], None]) -> None:
        """`send` passes an event to the agent. `on_busy` is called when work begins and ends,
        because times that are measured meanwhile are not typical."""
        self.jobs: queue.Queue[Callable[[], object] | None] = queue.Queue()
        self.model: OpenModel | None = None
        """Whoever opens a model sets this, and may clear it at any time."""
        self.verify: Callable[[ExpertSet], None] = lambda _experts: None
        """Checks the kernels, and raises if they cannot be trusted with these experts."""
        self._slot, self._send, self._on_busy = slot, send, on_busy

    def run(self) -> None:
        """Run jobs until one is None."""
        while (job := self.jobs.get()) is not None:
            self._on_busy(True)
            job()
            self._on_busy(False)

    def load(self, lots: Sequence[Lot], form: LotForm) -> None:
        model, bad, why = self.model, frozenset(lots), "no model is open"
        try:
            if model is not None:
                model.offloader.readers.on_lost = self._lost
                model.offloader.on_misses = self._report_misses
                model.measure_memory()
                model.load(lots, form)
                bad = frozenset()
        except LotsDamaged as exc:
            bad, why = exc.lots, str(exc)
        except FAILURES as exc:
            why = str(exc) or type(exc).__name__
        if bad:
            self._lost([lot for lot in lots if lot in bad], why)
        bad |= self.check()
        good = [lot for lot in lots if lot not in bad]
        if model is not None and (good or not bad):
            model.measure_memory()
            model.board.nudge()
            self._send(LotsLoaded(tuple(good), slot=self._slot))

    def check(self) -> frozenset[Lot]:
        """Check the kernels on all that is loaded. Return the lots that had to be dropped."""
        if (model := self.model) is None or not model.experts.lots:
            return frozenset()
        try:
            self.verify(model.experts)
        except FAILURES as exc:
            bad = exc.lots if isinstance(exc, LotsDamaged) else model.experts.lots
            model.drop(bad)
            self._lost(sorted(bad), str(exc) or type(exc).__name__)
            return bad | self.check()
        return frozenset()

    def drop(self, lots: Sequence[Lot]) -> None:
        if (model := self.model) is not None:
            model.drop(lots)

    def request_draft_head(self) -> None:
        """Have the share of the draft head loaded, unless other work waits. Any thread may call
        this."""
        if self.jobs.empty():
            self.jobs.put(self._load_draft_head)

    def _load_draft_head(self) -> None:
        """A failure costs only speed; a coordinator asks again."""
        if (model := self.model) is not None:
            with suppress(*FAILURES):
                model.load_draft_head()

    def trim_draft_head(self) -> None:
        if (model := self.model) is not None:
            model.draft_head.trim()

    def _lost(self, lots: Sequence[Lot], why: str) -> None:
        if lots:
            self._send(LoadFailed(tuple(lots), why, slot=self._slot))
        else:
            log.warning("new graphs cannot be built, so the current ones stay in use: %s", why)

    def _report_misses(self, exponent: float) -> None:
        self._send(MissRateMeasured(exponent, slot=self._slot))
