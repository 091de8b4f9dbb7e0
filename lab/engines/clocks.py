"""Virtual time for engines in tests, so that the host's speed changes none of their decisions."""

from itertools import count

from coeld.engine.serving.open_model import OpenModel

PASS_S, TOKEN_S = 0.06, 0.02
"""A pass takes the first, plus the second per token: 12.5 tok/s, about as planned for four Pis."""


class ManualClock:
    """Stands still until it is advanced. Readings differ by a nanosecond, to keep their order."""

    def __init__(self) -> None:
        self._now_s, self._readings = 10_000.0, count()

    def __call__(self) -> float:
        return self._now_s + 1e-9 * next(self._readings)

    def advance(self, seconds: float) -> None:
        self._now_s += seconds


def pace(model: OpenModel, clock: ManualClock) -> None:
    """Advance the scheduler's clock with each of its passes and waits."""
    postprocess, wait = model.scheduler._postprocess, model.board.wait

    def timed_pass(flight) -> None:
        clock.advance(PASS_S + TOKEN_S * sum(len(each.keys) for each in flight.batch.segments))
        postprocess(flight)

    def timed_wait(version: int, timeout_s: float) -> None:
        wait(version, timeout_s)
        clock.advance(timeout_s)

    model.scheduler._postprocess, model.board.wait = timed_pass, timed_wait
