"""Describes how a model is used, in counts and times. It holds no text."""

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from coeld.wire.demand import Counter

TOKENS_MAX: Final = 1 << 17
USERS_MAX: Final = 64
Tokens = Annotated[int, Meta(ge=1, le=TOKENS_MAX)]


class WorkloadSummary(NamedTuple):
    """Describes the typical request, for which layouts are priced."""

    prompt_tokens: Tokens
    """This counts only the tokens that are not cached."""
    answer_tokens: Tokens
    users: Annotated[int, Meta(ge=1, le=USERS_MAX)] = 1
    """So many requests run at once."""


DEFAULT_WORKLOAD: Final = WorkloadSummary(1024, 512)
"""A new model starts from the mean of a chat with hardly any prompt and one with 2,048 tokens."""


class PeriodTotals(NamedTuple):
    """Adds up the answers that one device has coordinated within a few minutes."""

    answers: Counter
    prompt_tokens: Counter
    answer_tokens: Counter
    answer_ms: Counter
    """This is the sum of their durations."""
    busy_ms: Counter
    """At least one of them was running for so long."""


class MeasuredDecode(NamedTuple):
    """Holds the speed of an answer beside which its coordinator had no other."""

    serial: Counter
    """The highest in the swarm is the latest."""
    token_us: Counter
    time_percent: Counter
    """The last few such answers took this part of their predicted time, apart from drafts."""
    draft_right_percent: Counter = 0
    """This part of its drafted tokens was right, of those that followed only right ones."""
    draft_gain_percent: Counter = 0
    """It had this part of its speed without drafts; 0 if it had none."""

    @property
    def plain_token_us(self) -> int:
        """Return what a token would have taken without drafts."""
        return self.token_us * (self.draft_gain_percent or 100) // 100


def draft_outcome(decode_split: Mapping[str, float], decode_s: float) -> tuple[float, float]:
    """Return the acceptance and the gain of an answer's drafts, or zeros if it had none."""
    accepted = decode_split.get("accepted_tokens", 0)
    judged = accepted + decode_split.get("rejected_drafts", 0)
    if not (judged and decode_s):
        return 0.0, 0.0
    return accepted / judged, max(0.01, 1 + decode_split.get("draft_saved_s", 0) / decode_s)


RATE_MAX: Final = 2**40
"""No device reaches this rate per hour."""
Rate = Annotated[int, Meta(ge=0, le=RATE_MAX)]


class Rates(NamedTuple):
    """Measures, per hour, the requests for one model that arrive at this device's own API."""

    requests: Rate = 0
    prompt_tokens: Rate = 0
    tokens: Rate = 0
    """This counts generated tokens."""


NO_REQUESTS: Final = Rates()
