"""Measures how fast this device computes real passes.

A pass's time leaves out all-reduces and attention to the KV cache, so it depends on neither the
network nor the context. Samples in which threads waited for a CPU are dropped, because only
coeld.host.cpu.contention can tell whose load it was.

Each sample counts once. If the speed has suddenly halved, as under a hidden clock limit, that is a
slowdown: it sets `factor`, which becomes the device's `Pace`. All other samples make up the usual
speed, and are reported to the node, which offers their median (coeld.swarm.delivered).
"""

import math
import os
import time
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from statistics import median, median_high
from typing import Final, NamedTuple

from coeld.engine.model.native import structs
from coeld.host.cpu.contention import ThreadTimes, runnable_between, thread_times
from coeld.sizing.facts import CHUNK_TOKENS, SMALL_CHUNKS, ModelDemand
from coeld.sizing.sections import (
    PIPELINE_PERCENT,
    layer_work_ns,
    row_bytes,
    row_multiply_adds,
    sending_ns,
)

SAMPLE_NS: Final = 250_000_000
SAMPLES: Final = 3
"""The median of this many samples counts."""
USUAL_SAMPLES: Final = 600
"""The usual speed is the median of this many samples, which span as much work as the node's."""
REPORT_NS: Final = SAMPLES * SAMPLE_NS
UNCONTENDED_SHARE: Final = 0.8
SLOW_BELOW: Final = 0.5
RECOVERED_FROM: Final = 0.7
"""Turbo clocks and hyperthreads change the speed of a healthy processor by up to 40 %."""
STALE_S: Final = 120.0
"""A slow device that gets no work for this long is measured against its calibration."""
KINDS_MAX: Final = 32
WORK_MIN: Final = 8_000_000
"""A row with fewer bytes or multiply-adds measures the caches and the calls, not the kernels."""
PROMPT_ROWS_MIN: Final = 64
EXPERT_ROWS_MIN: Final = 8
"""With fewer rows in a pass or for each expert, a prompt waits for memory, not for arithmetic.
Only the small chunks of a pipeline count then, because they may be all that it computes."""
FURTHER_ROWS_SHARE_MAX: Final = 0.15
"""A pass of several answers or drafts shows the decode speed if the arithmetic of its further rows
should take at most this share of the time for reading its weights."""


class Calibrated(NamedTuple):
    """Holds what the timing of passes needs from the calibration; see `Kernels`."""

    cut_us: int = 0
    multiply_adds_per_byte: float = 0.0
    """This is the prefill speed over the decode speed."""


class TimedPass(NamedTuple):
    work: float
    """This counts bytes of weights if the pass waits for memory, and otherwise multiply-adds."""
    took_ns: int
    shows_decode: bool = False
    shows_prefill: bool = False
    """The work over the time is the device's speed in that phase. Other passes, such as a large
    batch of answers, are only compared with their like."""


class PassMeter:
    """Inverts the cost model for one rank's passes. What the model adds to the time for the weights
    is taken off here, so that no prediction counts it twice."""

    def __init__(self, demand: ModelDemand, layers: range, ranks: int) -> None:
        self._layers, self._ranks = len(layers), ranks
        self._bytes = row_bytes(demand, layers)
        self._multiply_adds = row_multiply_adds(demand, layers, ranks)
        is_pipeline = len(layers) < demand.layers
        self._has_small_chunks = is_pipeline and demand.has_small_chunks
        whole_rows = max(PROMPT_ROWS_MIN, EXPERT_ROWS_MIN * demand.experts // demand.used)
        self._prompt_rows = min(SMALL_CHUNKS) if self._has_small_chunks else whole_rows
        self._prompt_percent = PIPELINE_PERCENT if is_pipeline else 100

    def timed(
        self, args: structs.Pass, rows: int, is_decode: bool, busy_ns: int, calibrated: Calibrated
    ) -> TimedPass | None:
        """Return None for a short prompt. `busy_ns` is the pass's time outside all-reduces."""
        if not is_decode and rows < self._prompt_rows:
            return None
        cut_us, shards = calibrated.cut_us, args.own_shards / max(1, args.shards_seen)
        weights_ns = max(1, busy_ns - args.context_ns)
        fixed_ns = self._layers * (layer_work_ns(cut_us) + 2 * sending_ns(cut_us, self._ranks))
        took_ns = weights_ns - min(weights_ns // 2, fixed_ns)
        work = self._multiply_adds.total(rows, shards, args.neuron_rows)
        read_bytes = self._bytes.total(1, shards, args.neuron_rows - args.reusing_rows)
        reading = calibrated.multiply_adds_per_byte * read_bytes
        if not is_decode:
            shows_prefill = work >= rows * WORK_MIN
            if self._has_small_chunks and rows < CHUNK_TOKENS:
                work *= _small_chunk_factor(work, reading, rows)
            took_ns = took_ns * 100 // self._prompt_percent
            return TimedPass(work, took_ns, shows_prefill=shows_prefill)
        further = self._multiply_adds.total(rows - 1, shards, args.reusing_rows)
        if further > FURTHER_ROWS_SHARE_MAX * reading:
            return TimedPass(work, took_ns)
        return TimedPass(read_bytes, took_ns, shows_decode=read_bytes >= WORK_MIN)


def _small_chunk_factor(work: float, reading: float, rows: int) -> float:
    """Return a row's time in a small chunk, divided by its time in the usual one, which reads the
    weights less often. This inverts coeld.swarm.deployment.chunks. `reading` counts the
    multiply-adds that would take as long as reading the weights."""
    return (work + reading) / (work + reading * rows / CHUNK_TOKENS)


@dataclass
class WorkHistory:
    """Holds the samples of one kind of pass, in work per microsecond."""

    usual: deque[float] = field(default_factory=lambda: deque(maxlen=USUAL_SAMPLES))
    recent: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    work: float = 0.0
    took_ns: int = 0
    unreported_ns: int = 0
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
        """This is the present speed over the usual one, or 1 unless it is clearly lower."""
        self.calibrated = Calibrated()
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

    def add(self, kind: Hashable, work: float, took_ns: int) -> float | None:
        """Add a pass. Return a speed when one is due to be reported. Only passes of the same `kind`
        are compared."""
        history = self._history(kind)
        if history.began is None:  # the first pass of a kind may have cold weights
            history.began = self._times()
            return None
        history.work += work
        history.took_ns += took_ns
        if history.took_ns < SAMPLE_NS:
            return None
        speed, sample_ns = 1000 * history.work / history.took_ns, history.took_ns
        began, history.began, history.work, history.took_ns = history.began, self._times(), 0, 0
        if runnable_between(began, history.began).share < UNCONTENDED_SHARE:
            return None
        self._compare(history, speed)
        if self.factor < 1:
            return None
        history.usual.append(speed)
        history.unreported_ns += sample_ns
        if history.unreported_ns < REPORT_NS:
            return None
        history.unreported_ns = 0
        return median(history.recent)

    def _compare(self, history: WorkHistory, speed: float) -> None:
        history.recent.append(speed)
        if len(history.recent) < SAMPLES:
            return
        recent = median(history.recent)
        if not history.usual:  # this kind began during a slowdown
            history.usual.append(recent / self.factor)
        self._adopt(max(recent, speed) / median_high(history.usual))

    def _adopt(self, factor: float) -> None:
        is_slow = factor < (RECOVERED_FROM if self.factor < 1 else SLOW_BELOW)
        self.factor, self._sampled_s = factor if is_slow else 1.0, self._clock()
