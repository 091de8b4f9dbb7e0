"""Decides whether a request that meets a failure is tried again, waits or is refused. Pure.

The entry keeps one `Attempts` for each request, and does what its `step` returns. Each state is a
method, which may also refuse the request:

    arrival   -> _opening ----------------------------> Retry
    Failed    -> _judging -----------------> _yielding -> Retry
    Exhausted -> _settling -> _restarting -> _yielding -> Retry
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from coeld.diagnosis.problems import BROKEN_MODEL
from coeld.errors import (
    CoeldError,
    EngineGone,
    EngineHung,
    FatalRequest,
    ModelError,
    NanOnOneDevice,
    NoModel,
    NotCovered,
    PeerError,
    Starting,
    Unavailable,
    WrongResult,
)
from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.swarm.events import NanConfirmed, SlotEvent, SubmissionFailed
from coeld.swarm.health.quarantine import Quarantine, content_id
from coeld.wire.deaths import STOPPED, Death, fatal_requests, stopped_requests, suspects
from coeld.wire.health import WAIT_S_MAX
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import GenerationRequest

JUDGED_ERRORS: Final = PeerError, Unavailable, WrongResult, ModelError, FatalRequest
"""Any other error is the request's own, and goes straight to the client."""
FAILURES_MAX: Final = 2
"""After this many coordinators have failed in a row, the entry answers: the request may be the
cause. Deaths of engines do not count."""
GOSSIP_S: Final = 0.5
"""The news of an engine's death has normally arrived long before this time."""
REQUEUE_S: Final = 0.5
"""Running answers get this head start over queued requests after a failure, and over all prompts
after a restart. If a prompt kills the engine again, it is then usually the only suspect."""
RESTARTS_MAX: Final = 3
"""A request waits for this many restarts of engines without getting a token. Restarts after deaths
that another request has caused do not count."""
RESTARTING_S_MAX: Final = RESTARTS_MAX * WAIT_S_MAX
"""After this time they end a request too, so that a stream of bad requests cannot hold it."""


class Situation(NamedTuple):
    """Holds what the entry knows at one moment."""

    now: float
    records: Sequence[DeviceRecord]
    """These are the present devices, the entry first."""
    name_of: Callable[[NodeId], str]
    model: ModelDemand | NoModel
    """This is the error unless the entry has the model open, or the others serve it."""
    is_served: bool
    """All its weights are loaded, and some device may coordinate."""
    can_recover: bool
    """The entry's engine may still open the model, or the others have room for it."""
    is_stopping: bool = False

    @property
    def is_recovering(self) -> bool:
        """Return whether an engine has died, and a request may succeed once it is back or the
        others have taken over."""
        relapses = (record.relapses for record in self.records)
        awaits_test = any(each.untested and not each.is_wrong for each in relapses)
        return awaits_test and self.can_recover and not self.is_stopping


class Failed(NamedTuple):
    """An attempt has ended with one of the JUDGED_ERRORS."""

    coordinator: NodeId
    error: CoeldError
    was_queued: bool = False
    """The coordinator had accepted the request, but not begun to compute it."""


class Exhausted:
    """No other coordinator is left, and `may_try` rules out the entry."""


@dataclass(frozen=True)
class Retry:
    """Choose a coordinator, and make an attempt."""


class WaitUntil(NamedTuple):
    """Step again when the situation changes, and at the latest at this time."""

    at: float


class Refuse(NamedTuple):
    """Give the client this error, and the node these events."""

    error: CoeldError
    events: tuple[SlotEvent, ...] = ()


Decision = Retry | WaitUntil | Refuse


class Attempts:
    """Follows one request. Make the first `step` without an outcome."""

    model: ModelDemand
    """From the first Retry on, this version answers."""
    _last: Failed

    def __init__(
        self, trace_id: int, ask: GenerationRequest, quarantine: Quarantine, now: float
    ) -> None:
        self._trace_id, self._ask, self._quarantine = trace_id, ask, quarantine
        self._state: Callable[[Situation], Decision] = self._opening
        self._until = now + WAIT_S_MAX
        self._has_tokens = False
        self.failures: dict[NodeId, CoeldError] = {}
        """These coordinators have failed or declined since the last token or restart."""
        self._restarts: _Restarts | None = None
        """This is None unless the request has waited for engines since its last token."""

    @property
    def may_forward(self) -> bool:
        """After NotCovered, each further coordinator would wait for the same experts again."""
        errors = [error for error in self.failures.values() if not _is_death(error)]
        return len(errors) < FAILURES_MAX and not any(isinstance(e, NotCovered) for e in errors)

    def may_try(self, node: NodeId) -> bool:
        """A hung engine is the last resort, since it may only be waiting for its disk."""
        return node not in self.failures or isinstance(self.failures[node], EngineHung)

    def step(self, outcome: Failed | Exhausted | None, at: Situation) -> Decision:
        """Take the outcome of a Retry, or None after a WaitUntil."""
        if isinstance(outcome, Failed):
            self._last, self.failures[outcome.coordinator] = outcome, outcome.error
            return self._enter(self._judging, GOSSIP_S, at)
        if isinstance(outcome, Exhausted):
            me = at.records[0].origin
            self._last = Failed(me, self.failures[me])
            if not self._may_await_restart(at):
                return self._refuse(self._last.error, at)
            self.failures = {}
            return self._enter(self._settling, GOSSIP_S, at)
        return self._state(at)

    def progressed(self) -> list[NodeId]:
        """Note a new token, and return the devices that have computed NaN in its place."""
        wrong = [node for node, error in self.failures.items() if isinstance(error, NanOnOneDevice)]
        self._has_tokens, self.failures, self._restarts = True, {}, None
        return wrong

    def abandoned(self, records: Sequence[DeviceRecord]) -> tuple[SlotEvent, ...]:
        """Return the events for a client that has given up before the entry."""
        return self._failed_submission(records) if self._restarts else ()

    # The states

    def _enter(
        self, state: Callable[[Situation], Decision], for_s: float, at: Situation
    ) -> Decision:
        self._state, self._until = state, at.now + for_s
        return state(at)

    def _opening(self, at: Situation) -> Decision:
        """Wait for the model if an engine has died. Refuse a request that has ended engines."""
        if isinstance(at.model, NoModel):
            waits = at.is_recovering and at.now < self._until
            return WaitUntil(self._until) if waits else Refuse(at.model)
        self.model = at.model
        error = self._quarantine.refusal(at.model.model, self._ask, at.records, at.now)
        return Refuse(error) if error else Retry()

    def _judging(self, at: Situation) -> Decision:
        """Wait for the gossip about a death. Refuse if another attempt would fail too."""
        coordinator, error, was_queued = self._last
        is_fatal = self._trace_id in fatal_requests(each.relapses.deaths for each in at.records)
        seems_alive = any(each.data_port for each in at.records if each.origin == coordinator)
        awaits_death = _is_death(error) and seems_alive
        awaits_verdict = isinstance(error, FatalRequest) and not is_fatal
        if (awaits_death or awaits_verdict) and at.now < self._until:
            return WaitUntil(self._until)
        if is_fatal:
            self._quarantine.add_fatal(self.model.model, self._ask, at.now)
        if is_fatal or isinstance(error, FatalRequest):
            return Refuse(FatalRequest())
        if self._trace_id in stopped_requests(each.relapses.all_deaths for each in at.records):
            return self._refuse(EngineGone(STOPPED), at)
        wrong = (each for each in self.failures.values() if isinstance(each, WrongResult))
        if len(nodes := {node for each in wrong for node in each.nodes or ()}) > 1:
            names = " and ".join(sorted(map(at.name_of, nodes)))
            cause = f"it has computed NaN or infinity on {names}"
            text = f"{self.model.name} is broken: {cause}. {BROKEN_MODEL}"
            return Refuse(WrongResult(text), (NanConfirmed(),))
        may_pass = isinstance(error, EngineGone | WrongResult) or (
            isinstance(error, NotCovered | Starting) and at.is_recovering
        )
        if coordinator == at.records[0].origin and not may_pass:
            return self._refuse(error, at)
        return self._enter(self._yielding, REQUEUE_S if was_queued else 0.0, at)

    def _settling(self, at: Situation) -> Decision:
        """Wait until the records show the death. Before that, the model still seems served."""
        if at.now < self._until and not at.is_stopping:
            return WaitUntil(self._until)
        return self._enter(self._restarting, WAIT_S_MAX, at)

    def _restarting(self, at: Situation) -> Decision:
        """Wait until the model is served again, or nothing is left to wait for."""
        if at.is_served or not at.is_recovering:
            return self._enter(self._yielding, 0.0 if self._has_tokens else REQUEUE_S, at)
        return (
            WaitUntil(self._until) if at.now < self._until else self._refuse(self._last.error, at)
        )

    def _yielding(self, at: Situation) -> Decision:
        """Let running answers go first."""
        return WaitUntil(self._until) if at.now < self._until else Retry()

    def _may_await_restart(self, at: Situation) -> bool:
        """The request may have seen a death that gossip does not show yet."""
        if not (any(map(_is_death, self.failures.values())) or at.is_recovering):
            return False
        self._restarts = self._restarts or _Restarts(self._trace_id, at.now)
        return self._restarts.take(at.records, at.now)

    def _refuse(self, error: CoeldError, at: Situation) -> Refuse:
        is_transient = isinstance(error, Unavailable)  # so the client will send it again
        return Refuse(error, self._failed_submission(at.records) if is_transient else ())

    def _failed_submission(self, records: Sequence[DeviceRecord]) -> tuple[SlotEvent, ...]:
        deaths = (death for record in records for death in record.relapses.all_deaths)
        if not any(item.trace_id == self._trace_id for death in deaths for item in death):
            return ()
        return (SubmissionFailed(self._trace_id, content_id(self.model.model, self._ask)),)


class _Restarts:
    def __init__(self, trace_id: int, now: float) -> None:
        self._trace_id, self._ends_at = trace_id, now + RESTARTING_S_MAX
        self._seen: set[Death] = set()
        self._counted: list[set[Death]] = []
        """Holds the deaths that were new at each restart that counts."""

    def take(self, records: Sequence[DeviceRecord], now: float) -> bool:
        """Note another restart, and return whether the request may wait for it."""
        by_device = [record.relapses.all_deaths for record in records]
        crashes = (record.relapses.deaths for record in records)
        culprits = (fatal_requests(crashes) | stopped_requests(by_device)) - {self._trace_id}

        def has_other_cause(death: Death) -> bool:
            suspected = {item.trace_id for item in suspects(death)}
            return self._trace_id not in suspected or not culprits.isdisjoint(suspected)

        before, self._seen = self._seen, {death for own in by_device for death in own}
        self._counted = [
            deaths
            for deaths in (*self._counted, self._seen - before)
            if not (deaths and all(map(has_other_cause, deaths)))
        ]
        return len(self._counted) <= RESTARTS_MAX and now < self._ends_at


def _is_death(error: CoeldError) -> bool:
    return isinstance(error, EngineGone) and bool(error.nodes)
