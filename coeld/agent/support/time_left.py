"""Estimates how long a start will still take, from how fast its progress has grown."""

from msgspec import structs

from coeld.wire.status import Verdict


class TimeLeft:
    """Follows the verdicts about one model. Each step, named by its summary, is timed anew."""

    def __init__(self) -> None:
        self._step = ""
        self._first_progress = self._progress = 0.0
        self._began_s = self._ends_s = 0.0

    def add_to(self, verdict: Verdict, now_s: float) -> Verdict:
        """Return the verdict with `remaining_s`, unless its progress has not grown yet or the step
        is overdue. Progress comes in jumps, so the estimate counts down between them."""
        progress = verdict.progress
        if progress is None or verdict.remaining_s is not None:
            self._step = ""
            return verdict
        if verdict.summary != self._step or progress < self._progress:
            self._step, self._first_progress = verdict.summary, progress
            self._began_s = self._ends_s = now_s
        elif progress > self._progress:
            pace_s = (now_s - self._began_s) / (progress - self._first_progress)
            self._ends_s = now_s + pace_s * (1 - progress)
        self._progress = progress
        left_s = self._ends_s - now_s
        return structs.replace(verdict, remaining_s=round(left_s, 1)) if left_s > 0 else verdict
