"""Summarizes how a model is used, so slowly that a burst hardly shows. Pure.

Each device adds up the answers that it coordinates, and advertises the totals every PERIOD_S. From
the totals of all devices, each keeps a moving geometric mean of the typical request, and advertises
that in coarse steps. So the summary outlasts any device, and does not depend on who coordinates.

Every period with answers has the same weight, and one without has none: an evening of long prompts
does not outweigh a day of voice commands, and an idle swarm changes and sends nothing.
The more the periods differ, the longer the mean remembers, so that a steady mix of very different
requests does not look like a change.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from coeld.swarm.events import Answered
from coeld.swarm.perception.thresholds import stepped
from coeld.swarm.snapshot import Swarm
from coeld.wire.workload import TOKENS_MAX, USERS_MAX, PeriodTotals, WorkloadSummary

NEVER: Final = float("inf")
PERIOD_S: Final = 300.0
HALF_LIFE_PERIODS: Final = 6
"""Half an hour of use takes the summary halfway to a new workload."""
NOISE_PERIODS: Final = 24
"""The differences between so many periods tell how noisy the workload is."""
USERS_BAND: Final = 0.75
"""The advertised number of users stays until the mean is this far from it."""
NO_ANSWERS: Final = PeriodTotals(0, 0, 0, 0, 0)


class WorkloadMeter:
    def __init__(self) -> None:
        self.summary: WorkloadSummary | None = None
        self.period: PeriodTotals | None = None
        """These are the totals of the last period, if it had answers."""
        self.due = NEVER
        """`end_period` must be called at this time, or when the model is next open."""
        self._means: Sequence[float] = ()
        """These are the summary's fields, not rounded."""
        self._recent = deque[Sequence[float]](maxlen=NOISE_PERIODS)
        self._totals = NO_ANSWERS
        self._busy: list[tuple[float, float]] = []
        """This period's answers cover these disjoint, ascending spans of time."""
        self._counted_until = -NEVER
        """Earlier periods have counted the busy time before this."""

    def count(self, answer: Answered, now: float) -> None:
        """Add an answer that this device has coordinated."""
        began = max(now - answer.took_s, self._counted_until)
        while self._busy and self._busy[-1][1] >= began:
            began = min(began, self._busy.pop()[0])
        self._busy.append((began, now))
        self._totals = self._totals._replace(
            answers=self._totals.answers + 1,
            prompt_tokens=self._totals.prompt_tokens + answer.prompt_tokens,
            answer_tokens=self._totals.answer_tokens + answer.answer_tokens,
            answer_ms=self._totals.answer_ms + round(1000 * answer.took_s),
        )
        self.due = min(self.due, now + PERIOD_S)

    def watch(self, swarm: Swarm, now: float) -> None:
        """Begin a period if another device has had answers. It ends shortly before that device's
        next, so that the totals of all cover about the same time."""
        if self.due == NEVER and _advertised(swarm):
            self.due = now + 0.95 * PERIOD_S

    def end_period(self, swarm: Swarm, now: float) -> None:
        """Add the advertised totals to the summary, and finish this device's next."""
        self.period = None
        if self._busy:
            busy_s = sum(end - begin for begin, end in self._busy)
            self.period = self._totals._replace(busy_ms=round(1000 * busy_s))
            self._counted_until = self._busy[-1][1]
        self._totals, self._busy = NO_ANSWERS, []
        if periods := _advertised(swarm):
            self._blend(_typical(periods), swarm.workload)
        self.due = now + PERIOD_S if self.period or periods else NEVER

    def _blend(self, fresh: Sequence[float], agreed: WorkloadSummary) -> None:
        """A device without a summary starts from that of the swarm."""
        before = self.summary or agreed
        self._recent.append(fresh)
        kept = 0.5 ** (1 / HALF_LIFE_PERIODS / max(1.0, _variance(self._recent)))
        pairs = zip(self._means or agreed, fresh, strict=True)
        prompt, answer, users = self._means = [old**kept * new ** (1 - kept) for old, new in pairs]
        self.summary = WorkloadSummary(
            _within(stepped(before.prompt_tokens, prompt), TOKENS_MAX),
            _within(stepped(before.answer_tokens, answer), TOKENS_MAX),
            before.users if abs(users - before.users) < USERS_BAND else _within(users, USERS_MAX),
        )


def _advertised(swarm: Swarm) -> list[PeriodTotals]:
    return [offer.model.period for offer in swarm.records.values() if offer.model.period]


def _typical(periods: Sequence[PeriodTotals]) -> list[float]:
    """Return the mean prompt, answer and number of requests at once.

    Requests spread to further coordinators when the first is busy, so they count as overlapping
    with those of the busiest. Otherwise a swarm of replicas would see one user, and form a group.
    """
    total = PeriodTotals(*map(sum, zip(*periods, strict=True)))
    answers = max(1, total.answers)
    at_once = total.answer_ms / max(1, *(period.busy_ms for period in periods))
    # An answer that began in the period before may have been counted as busy time there.
    users = min(at_once, answers + 1)
    return [
        max(1, n) for n in (total.prompt_tokens / answers, total.answer_tokens / answers, users)
    ]


def _variance(periods: Iterable[Sequence[float]]) -> float:
    """Estimate the variance of the periods' logarithms from their successive differences. The two
    largest do not count: a burst makes two, and a lasting change one."""
    squares = [
        max(math.log(new / old) ** 2 for old, new in zip(*pair, strict=True))
        for pair in pairwise(periods)
    ]
    return sum(sorted(squares)[:-2]) / (2 * (NOISE_PERIODS - 3))


def _within(value: float, most: int) -> int:
    return min(max(1, round(value)), most)
