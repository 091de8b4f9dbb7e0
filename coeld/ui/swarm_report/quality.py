"""Compares two runs' predictions of the same tokens. Pure."""

from collections.abc import Mapping, Sequence
from math import exp, fsum, log, sqrt
from statistics import fmean, stdev
from typing import Final

from coeld.ui.swarm_report.figures import Quality

Prediction = Mapping[int, float]
"""Maps the likeliest tokens to their log probabilities."""
REST_MIN: Final = 1e-12
"""Rounding may leave no probability for the tokens that are not listed."""


def divergence(exact: Prediction, other: Prediction) -> float:
    """Return the KL divergence of `other` from `exact`, in nats. All tokens that either does not
    list count as one, so the divergence over the whole vocabulary is slightly higher."""
    shared = exact.keys() & other.keys()
    rest, other_rest = (
        max(REST_MIN, 1 - fsum(exp(each[token]) for token in shared)) for each in (exact, other)
    )
    listed = fsum(exp(exact[token]) * (exact[token] - other[token]) for token in shared)
    return max(0.0, listed + rest * log(rest / other_rest))


def compared(pairs: Sequence[tuple[Prediction, Prediction]]) -> Quality:
    """Each of at least two pairs has the exact prediction first."""
    found = [divergence(*pair) for pair in pairs]
    agreement = fmean(max(a, key=a.__getitem__) == max(b, key=b.__getitem__) for a, b in pairs)
    return Quality(
        kl=round(fmean(found), 5),
        kl_error=round(stdev(found) / sqrt(len(found)), 5),
        top1_agreement=round(agreement, 4),
        tokens_scored=len(found),
    )
