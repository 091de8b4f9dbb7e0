"""A draft head predicts one more token only while that is likely to pay."""

from itertools import repeat

import pytest

from coeld.engine.core.drafter import Drafter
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
