"""Refuses the requests that have ended engines, so that a client's retries end no more. Pure.

The entry of a fatal request (coeld.wire.deaths) refuses it with 400 for REMEMBER_S. Any other
request may be sent again. If two of its submissions have met deaths and ended without an answer,
all members refuse it with 503 for REFUSAL_S. Submissions that were answered do not count: otherwise
one dying device would get requests refused that the others can answer.
"""

import hashlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from coeld.errors import CoeldError, EngineGone, FatalRequest
from coeld.ids import ModelHash
from coeld.swarm.perception.gossiping import Perception
from coeld.wire.deaths import (
    FAILED_MAX,
    ID_BITS,
    REMEMBER_S,
    STOPPED,
    FailedSubmission,
    FailedSubmissions,
)
from coeld.wire.fair_queue import NO_TICKET
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import GenerationRequest

REQUESTS_MAX: Final = 256
"""An entry remembers this many fatal requests."""
REFUSAL_S: Final = 300.0


class _Failure(NamedTuple):
    submission: FailedSubmission
    at: float


class SubmissionLog:
    """Keeps the failed submissions that this device gossips."""

    def __init__(self, perception: Perception) -> None:
        self._perception = perception
        self._failures: list[_Failure] = []

    def add_failed(self, trace_id: int, content: int, now: float) -> None:
        is_repeated = any(each.content_id == content for each in self.all_failed())
        self._failures.append(_Failure(FailedSubmission(trace_id, content, is_repeated), now))

    def review(self, now: float) -> FailedSubmissions:
        """Return the failed submissions to gossip."""
        self._failures = [
            _Failure(each if now < at + REFUSAL_S else replace(each, refuses=False), at)
            for each, at in self._failures[-FAILED_MAX:]
            if now < at + REMEMBER_S
        ]
        return tuple(each.submission for each in self._failures)

    def all_failed(self) -> list[FailedSubmission]:
        """Return the failed submissions of all present members."""
        others = self._perception.present()[1:]
        theirs = (each for record in others for each in record.relapses.failed_submissions)
        return [*(each.submission for each in self._failures), *theirs]


class Quarantine:
    """Judges the requests that arrive at this entry."""

    def __init__(self) -> None:
        self._fatal_until: dict[bytes, float] = {}

    def add_fatal(self, model: ModelHash, ask: GenerationRequest, now: float) -> None:
        self._fatal_until[_digest(model, ask)] = now + REMEMBER_S

    def refusal(
        self, model: ModelHash, ask: GenerationRequest, records: Sequence[DeviceRecord], now: float
    ) -> CoeldError | None:
        latest = [*self._fatal_until.items()][-REQUESTS_MAX:]
        self._fatal_until = {digest: until for digest, until in latest if now < until}
        if self._fatal_until and _digest(model, ask) in self._fatal_until:
            return FatalRequest()
        failed = (each for record in records for each in record.relapses.failed_submissions)
        refused = {each.content_id for each in failed if each.refuses}
        return EngineGone(STOPPED) if refused and content_id(model, ask) in refused else None


def content_id(model: ModelHash, ask: GenerationRequest) -> int:
    """The seed is left out: it changes no need for memory, and some clients draw one each time."""
    return int.from_bytes(_digest(model, replace(ask, seed=None))[: ID_BITS // 8])


def _digest(model: ModelHash, ask: GenerationRequest) -> bytes:
    hashed = hashlib.sha256(model.encode())
    try:
        text = repr(replace(ask, images={}, ticket=NO_TICKET, stream=False))
    except RecursionError:
        text = "nested too deeply"
    for mark, image in ask.images.items():  # marks are random
        text = text.replace(mark, "")
        hashed.update(image)
    hashed.update(text.encode())
    return hashed.digest()
