"""Chooses how a rank waits for the all-reduces of decode, by timing each way on this device.

A rank can sleep in `poll`, spin (native/allreduce/step.c), or spin and load the next block's
weights into its caches (preload.h). What pays depends on the caches, the cost of a wake-up and
what else runs on the cores. No result depends on it.

A group is as fast as its slowest rank, so one rank alone would see no gain. The leader therefore
announces *trials*, which are ordinary passes in which all ranks wait in the same way. A *round* has
one trial of each way. The time of whole passes tells a rank whether spinning and loading pay, and
its own compute time tells it how much its caches hold.
"""

from collections import deque
from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

from coeld.host.cgroups import cpu_cores
from coeld.wire.ipc.stats import WaitStats


class Wait(NamedTuple):
    spin_us: int
    preload_bytes: int
    """All threads together load at most this much."""


class PassTime(NamedTuple):
    total_us: int
    busy_us: int
    """This rank computed for this long."""


SPIN_US: Final = 1000
"""This outlasts an all-reduce on a cable, and is as long as the pool's workers spin."""
WAITS: Final = Wait(0, 0), *(Wait(SPIN_US, mb << 20) for mb in (0, 1, 2, 4))
"""A trial is an index into these."""
SLEEP: Final = 0
SPIN: Final = 1
PROMPT_MIN: Final = 16
"""From this many rows on, as in tiles.h, waits are too long to gain from, and ranks sleep."""
FIRST_ROUNDS: Final = 3
"""These follow each other at once. Then the pause between rounds doubles."""
PAUSE_PASSES_MIN: Final = 8
PAUSE_PASSES_MAX: Final = 256
ROUND_PASSES_MAX: Final = 32
"""A round needs passes of equally many rows. It begins anew if it has taken this long."""
ROUNDS_KEPT: Final = 11
GAIN_MIN: Final = 1.005
"""Spinning, or loading more, must be this much faster to be chosen."""

Round = Sequence[PassTime]


def speedup(rounds: Sequence[Round], trial: int, over: int) -> float:
    return median(each[over].total_us / each[trial].total_us for each in rounds)


def best_preload(rounds: Sequence[Round]) -> int:
    """Return the trial that loads the least while computing about as fast as any."""
    speeds = {
        trial: median(each[SPIN].busy_us / each[trial].busy_us for each in rounds)
        for trial in range(SPIN + 1, len(WAITS))
    }
    return next(trial for trial in speeds if GAIN_MIN * speeds[trial] >= max(speeds.values()))


def best_wait(rounds: Sequence[Round]) -> int:
    best = SLEEP
    for trial in SPIN, best_preload(rounds):
        if speedup(rounds, trial, best) >= GAIN_MIN:
            best = trial
    return best


class TrialSchedule:
    """Tells a leader which of its passes are trials."""

    def __init__(self) -> None:
        self._trial = self._rows = self._rounds = 0
        self._pause = 0
        """This many passes precede the next round. During a round it counts on below zero."""

    def next_trial(self, rows: int) -> int | None:
        """Return the trial for a pass of so many rows; None if each rank makes its own choice."""
        if rows >= PROMPT_MIN:
            return None
        self._pause -= 1
        if self._pause >= 0:
            return None
        if self._trial == 0 or self._pause < -ROUND_PASSES_MAX:
            self._trial, self._rows, self._pause = 0, rows, -1
        if rows != self._rows:
            return None
        trial, self._trial = self._trial, (self._trial + 1) % len(WAITS)
        if self._trial == 0:
            self._rounds += 1
            self._pause = _pause_after(self._rounds)
        return trial


def _pause_after(rounds: int) -> int:
    if rounds < FIRST_ROUNDS:
        return 0
    return min(PAUSE_PASSES_MAX, PAUSE_PASSES_MIN << min(rounds - FIRST_ROUNDS, ROUNDS_KEPT))


class WaitTuner:
    """Holds one device's timings of one model. If two groups use it at once, their trials spoil
    each other's rounds, which are dropped."""

    def __init__(self) -> None:
        self.schedule = TrialSchedule()
        self._rounds = deque[Round](maxlen=ROUNDS_KEPT)
        self._round: Round = ()
        self._rows = 0
        self._choice = SLEEP
        self._has_quota = False
        """Spinning would use up the quota, and computing would then have to pause."""

    def wait_for(self, rows: int, trial: int | None) -> Wait:
        """Return how to wait in a pass."""
        if trial == 0:
            self._has_quota = cpu_cores() > 0
        if rows >= PROMPT_MIN or self._has_quota:
            return WAITS[SLEEP]
        return WAITS[self._choice if trial is None else trial]

    def record(self, rows: int, trial: int, took: PassTime) -> None:
        """Add the time of a trial."""
        if trial == 0:
            self._round, self._rows = (), rows
        earlier, self._round = self._round, ()
        if trial != len(earlier) or rows != self._rows or self._has_quota or min(took) <= 0:
            return
        if trial + 1 < len(WAITS):
            self._round = *earlier, took
            return
        self._rounds.append((*earlier, took))
        self._choice = best_wait([*self._rounds])

    def stats(self) -> WaitStats | None:
        """Return the choice and its reasons, or None before the first round."""
        if self._has_quota:
            return WaitStats(has_cpu_quota=True)
        if not (rounds := [*self._rounds]):
            return None
        return WaitStats(
            spins=self._choice != SLEEP,
            preload_bytes=WAITS[self._choice].preload_bytes,
            spin_speedup=round(speedup(rounds, SPIN, SLEEP), 3),
            preload_speedup=round(speedup(rounds, best_preload(rounds), SLEEP), 3),
            rounds=len(rounds),
        )
