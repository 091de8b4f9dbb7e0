"""How ranks choose to wait for all-reduces."""

from itertools import cycle, islice
from random import Random

import pytest

from coeld.engine.model.native import set_threads
from coeld.engine.parallel import waits
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.waits import SLEEP, WAITS, PassTime, TrialSchedule, WaitTuner
from coeld.ui.swarm_report.markdown import describe_wait
from lab.engines.span_devices import HIGH, LOTS, LOW, A, B, C, D, gathered
from lab.sizes import sized

ROUND = [*range(len(WAITS))]


@pytest.fixture(autouse=True)
def no_quota(monkeypatch) -> None:
    monkeypatch.setattr(waits, "cpu_cores", lambda: 0.0)


def decode(tuner: WaitTuner, passes: int, total_ms, busy_ms, rng: Random) -> None:
    """Passes take these times, by their way of waiting. One in twenty is disturbed."""
    for _ in range(passes):
        trial = tuner.schedule.next_trial(1)
        way = WAITS.index(tuner.wait_for(1, trial))
        noise = 1000 * (3 if rng.random() < 0.05 else rng.uniform(0.999, 1.001))
        if trial is not None:
            tuner.record(1, trial, PassTime(int(total_ms[way] * noise), int(busy_ms[way] * noise)))


@pytest.mark.parametrize("seed", range(sized(2, 5)))
@pytest.mark.parametrize(
    ("total_ms", "busy_ms", "best"),
    [
        pytest.param((83, 80, 75, 70, 66), (45, 45, 40, 35, 31), 4, id="large caches"),
        pytest.param((83, 80, 75, 70, 70), (45, 45, 40, 35, 35), 3, id="no more to load"),
        pytest.param((83, 80, 75, 74, 74), (45, 45, 40, 43, 45), 2, id="its caches are smallest"),
        pytest.param((83, 80, 81, 82, 83), (45, 45, 44, 44, 44), 1, id="loading slows the network"),
        pytest.param((83, 84, 79, 79, 79), (45, 45, 40, 40, 40), 2, id="only loading pays"),
        pytest.param((83, 90, 88, 88, 88), (45, 45, 40, 40, 40), 0, id="a shared core"),
        pytest.param((83,) * 5, (45,) * 5, 0, id="no difference"),
    ],
)
def test_a_device_chooses_what_pays_and_follows_a_change(total_ms, busy_ms, best, seed) -> None:
    tuner, rng = WaitTuner(), Random(seed)
    assert tuner.stats() is None
    decode(tuner, 1000, (50, 60, 70, 40, 70), (30, 30, 30, 20, 30), rng)
    assert tuner.wait_for(1, None) == WAITS[3]
    decode(tuner, 2500, total_ms, busy_ms, rng)
    assert tuner.wait_for(1, None) == WAITS[best]
    stats = tuner.stats()
    assert (stats.spins, stats.preload_bytes) == (best != SLEEP, WAITS[best].preload_bytes)
    assert stats.spin_speedup == pytest.approx(total_ms[0] / total_ms[1], abs=0.005)
    assert tuner.wait_for(waits.PROMPT_MIN, None) == WAITS[SLEEP]


def test_trials_come_at_once_and_then_seldom_and_never_in_a_prompt() -> None:
    schedule = TrialSchedule()
    assert schedule.next_trial(waits.PROMPT_MIN) is None
    trials = [schedule.next_trial(1) for _ in range(10_000)]
    assert trials[: 3 * len(ROUND) + 1] == [*ROUND * 3, None]
    assert 30 < trials.count(0) < 50


def test_a_round_compares_passes_of_equally_many_rows() -> None:
    """Drafts vary the rows, and the first count never returns."""
    schedule, tuner, rows = TrialSchedule(), WaitTuner(), [7, *islice(cycle([1, 3, 3]), 100)]
    for count in rows:
        if (trial := schedule.next_trial(count)) is not None:
            tuner.record(count, trial, PassTime(1000 * count, 500 * count))
    stats = tuner.stats()
    assert (stats.spin_speedup, stats.preload_speedup, stats.rounds >= 3) == (1, 1, True)


def test_rounds_of_two_groups_at_once_are_dropped() -> None:
    tuner = WaitTuner()
    for trial in sorted(ROUND * 2):
        tuner.record(1, trial, PassTime(1000, 500))
    assert tuner.stats() is None


@pytest.mark.parametrize("quota", [0.0, 0.5])
def test_all_ranks_take_part_in_trials_unless_they_have_a_quota(
    device, expected, monkeypatch, quota
) -> None:
    monkeypatch.setattr(waits, "cpu_cores", lambda: quota)
    used, end = {0: [], 1: []}, Mesh.end

    def note_and_end(mesh: Mesh) -> PassTime:
        group = mesh.channels[0].group
        used[mesh.rank].append((group.spin_us, group.preload_bytes))
        return end(mesh)

    monkeypatch.setattr(Mesh, "end", note_and_end)
    ranks = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    assert ranks[0].answer() == expected
    for number, rank in enumerate(ranks):
        assert {*used[number]} == ({WAITS[SLEEP]} if quota else {*WAITS})
        stats = rank.model.local.waits.stats()
        assert (stats.has_cpu_quota, stats.rounds > 0) == (bool(quota), not quota)
        assert ("CPU quota" if quota else "spinning ×") in describe_wait(stats)[-1]
    assert used[0][1:16] == used[1][1:16]


def test_idle_threads_that_send_and_load_change_no_token(device, expected) -> None:
    quarters = ([lot for lot in LOTS if lot.expert // 2 == number] for number in range(4))
    nodes = zip((A, B, C, D), quarters, strict=True)
    leader, *_ = gathered([device(node, lots=lots) for node, lots in nodes])
    set_threads(3)
    try:
        assert leader.answer() == expected
    finally:
        set_threads(1)
    assert leader.model.local.waits.stats().rounds > 0
    assert not leader.failed
