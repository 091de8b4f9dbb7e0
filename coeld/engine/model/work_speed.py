"""Compares the time that experts take in real decode passes with the best time for the same work.

That finds a slow processor whatever the cause: a hidden clock limit, a hypervisor, or cpulimit. The
timed loops wait for no peer or disk, and do not depend on the context. Samples in which threads
waited for a CPU are dropped, because only coeld.host.cpu.contention can tell whose load it was.
"""

import math
import os
import time
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from statistics import median
from typing import Final

from coeld.host.cpu.contention import ThreadTimes, runnable_between, thread_times

SAMPLE_NS: Final = 250_000_000
SAMPLES: Final = 3
"""The median of this many samples counts."""
UNCONTENDED_SHARE: Final = 0.8
SLOW_BELOW: Final = 0.5
RECOVERED_FROM: Final = 0.7
"""Turbo clocks and hyperthreads change the speed of a healthy processor by up to 40 %."""
STALE_S: Final = 120.0
"""A slow device that gets no work for this long is measured against its calibration."""
KINDS_MAX: Final = 32


@dataclass
class WorkHistory:
    """Holds the samples of one kind of pass, in neurons per nanosecond."""

    best: float = 0.0
    recent: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    neurons: int = 0
    took_ns: int = 0
    began: ThreadTimes | None = None


class WorkSpeed:
    """One thread at a time adds passes; any may read."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        times: Callable[[], ThreadTimes] = lambda: thread_times(os.getpid()),
    ) -> None:
        self._clock, self._times = clock, times
        self._history = lru_cache(KINDS_MAX)(lambda _kind: WorkHistory())
        self.factor = 1.0
        """This is the present speed over the best, or 1 unless it is clearly lower."""
        self._sampled_s = -math.inf

    @property
    def is_stale(self) -> bool:
        return self.factor < 1 and self._clock() >= self._sampled_s + STALE_S

    def correct(self, factor: float | None, cpu_share: float = 1.0) -> None:
        """Let an idle device correct a slowdown. `factor` is its measured speed over the calibrated
        one, or None if the measurement was interrupted."""
        self._sampled_s = self._clock()
        if factor and self.factor < 1 and cpu_share >= UNCONTENDED_SHARE:
            self._adopt(factor)

    def add(self, kind: Hashable, neurons: int, took_ns: int) -> None:
        """Add a pass. Only passes of the same `kind` are compared."""
        history = self._history(kind)
        if history.began is None:
            history.began, history.neurons, history.took_ns = self._times(), 0, 0
            return
        history.neurons += neurons
        history.took_ns += took_ns
        if history.took_ns >= SAMPLE_NS:
            began, history.began = history.began, None
            if runnable_between(began, self._times()).share >= UNCONTENDED_SHARE:
                self._compare(history)

    def _compare(self, history: WorkHistory) -> None:
        history.recent.append(history.neurons / history.took_ns)
        if len(history.recent) < SAMPLES:
            return
        speed = median(history.recent)
        history.best = max(speed, history.best or speed / self.factor)
        self._adopt(max(speed, history.recent[-1]) / history.best)

    def _adopt(self, factor: float) -> None:
        is_slow = factor < (RECOVERED_FROM if self.factor < 1 else SLOW_BELOW)
        self.factor, self._sampled_s = factor if is_slow else 1.0, self._clock()
