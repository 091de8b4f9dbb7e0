"""A draft head predicts one more token only while that is likely to pay."""

from itertools import repeat

import pytest

from coeld.engine.core.drafter import PROBE_SHARE, Drafter
from coeld.engine.core.pass_times import PassTimes
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Likely
from coeld.engine.serving.bench.measure import TokenCollector
from lab.engines.clocks import TOKEN_S, ManualClock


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
    """Drafts for one request, whose passes take TOKEN_S."""

    def __init__(self):
        super().__init__(None, ManualClock())
        self.request = Request("r", [1], 50, TokenCollector())
        self._sequence, self._stop = self.request.sequence, self.request.computed

    def drafts(self, passes, head_s):
        """Each token of the head takes `head_s`."""
        self._head_s = head_s
        return [self.draft(self.request, None, PassTimes(TOKEN_S)) for _ in range(passes)]

    def _open(self, _pipeline):
        return True

    def _guesses(self, _request, _pipeline):
        while True:
            self._clock.advance(self._head_s)
            yield Likely(7, logprob=0.0)


@pytest.mark.parametrize("stall_s", [1.0, 20.0])
def test_drafts_resume_at_the_first_probe_after_a_stall(stall_s) -> None:
    drafter = TimedDrafter()
    assert all(drafter.drafts(1, stall_s))
    drafts = drafter.drafts(round(1 / PROBE_SHARE) + 3, TOKEN_S / 10)
    assert not drafts[0]
    assert drafts[-1]


def test_a_head_that_stays_slow_gets_only_the_probes_share_of_the_time() -> None:
    drafter, passes, head_s = TimedDrafter(), 40_000, 10 * TOKEN_S
    drafter.drafts(passes, head_s)
    before_s = drafter.request.stats.draft_s
    assert not any(drafter.drafts(passes, head_s))
    assert 0 < drafter.request.stats.draft_s - before_s < 2 * PROBE_SHARE * passes * TOKEN_S
