"""A draft head predicts one more token only while that is likely to pay."""

from itertools import repeat

import pytest

from coeld.engine.core.drafter import PROBE_SHARE, Drafter
from coeld.engine.core.pass_times import PassTimes
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Likely
from coeld.engine.serving.bench.measure import TokenCollector
from lab.engines.clocks import ManualClock


class SureDrafter(Drafter):
    def _guesses(self, _request, _pipeline):
        return repeat(Likely(7, logprob=0.0))


@pytest.mark.parametrize(
    ("verifying", "predicting", "length"), [(0.4, 0.0, 5), (0.4, 0.15, 2), (0.9, 0.0, 0)]
)
def test_a_draft_is_shorter_the_more_a_token_costs(verifying, predicting, length) -> None:
    """A new drafter expects 7/8 of its sure tokens to be right, and 70 % of all. So after n sure
    ones, another gains 0.7 * (7/8)**n tokens."""
    request = Request("r", [1], 50, TokenCollector())
    assert (
        SureDrafter(None, ManualClock())._predict(request, None, verifying, predicting)
        == [7] * length
    )


class TimedDrafter(Drafter):
    """Each token of its head takes `took_s`."""

    took_s = 0.0

    def _open(self, _pipeline):
        return True

    def _guesses(self, _request, _pipeline):
        while True:
            self._clock.advance(self.took_s)
            yield Likely(7, logprob=0.0)


@pytest.mark.parametrize("stall_s", [0.1, 5.0])
def test_drafts_resume_at_the_first_probe_after_a_stall(stall_s) -> None:
    request, times = Request("r", [1], 50, TokenCollector()), PassTimes(token_s=0.01)
    drafter = TimedDrafter(None, ManualClock())
    drafter._sequence, drafter._stop = request.sequence, request.computed
    drafter.took_s = stall_s
    assert drafter.draft(request, None, times)
    drafter.took_s = times.token_s / 10
    drafts = [drafter.draft(request, None, times) for _ in range(round(1 / PROBE_SHARE) + 3)]
    assert not drafts[0]
    assert drafts[-1]
