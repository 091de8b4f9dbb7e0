"""The time left of a start follows from how fast its progress has grown."""

from coeld.agent.support.time_left import TimeLeft
from coeld.wire.status import Verdict


def test_it_counts_down_between_jumps_and_times_each_step_anew() -> None:
    estimate = TimeLeft()
    for now_s, step, progress, remaining_s in (
        (0, "installing", 0.5, None),
        (10, "installing", 0.75, 10),
        (20, "loading", 0.0, None),
        (25, "loading", 0.0, None),
        (30, "loading", 0.25, 30),
        (35, "loading", 0.25, 25),
        (70, "loading", 0.25, None),
        (80, "loading", 0.5, 60),
        (90, "loading", 0.25, None),
        (91, "loading", None, None),
    ):
        verdict = estimate.add_to(Verdict("starting", step, progress=progress), now_s)
        assert verdict.remaining_s == remaining_s, now_s
