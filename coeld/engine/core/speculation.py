"""Speculative decoding: how long a draft should be, and drafts by grammar and prompt lookup.

While only one request runs, a pass also verifies a draft of up to 7 tokens. A drafted token is
accepted only if the sampler chooses it, so the text is the same. The draft's length follows from
the chance of acceptance and the measured cost of a further token, and is 0 where no draft pays.

There are two sources, and the one with the greater expected speedup drafts. Prompt lookup estimates
its chance from the length of its match. A model's MTP head (coeld.engine.core.drafter) measures its
own. In tool calls and structured output, the tokens that the grammar forces come before a lookup.
"""

from array import array
from typing import Final

from coeld.engine.core.sampler import GrammarMask
from coeld.engine.model.batch import DRAFT_TOKENS_MAX

NGRAMS: Final = (24, 12, 6, 3)
"""Suffixes of these lengths are looked up, longest first."""
DRAFT_GAIN_MIN: Final = 1.1
TOKEN_BYTES: Final = 4


def prompt_lookup(tokens: list[int], token_cost: float, gain_min: float) -> list[int]:
    """Return what followed the last tokens where they occurred before, as far as verifying it pays.
    See `best_draft` for the other arguments."""
    history = array("I", tokens).tobytes()
    for length in NGRAMS:
        at = history.rfind(history[-length * TOKEN_BYTES :], 0, len(history) - TOKEN_BYTES)
        if at >= 0 and at % TOKEN_BYTES == 0:
            _gain, count = best_draft(length / (length + 4), token_cost, gain_min)
            start = at // TOKEN_BYTES + length
            return tokens[start : start + count]
    return []


def grammar_draft(
    tokens: list[int], rules: GrammarMask, token_cost: float, gain_min: float
) -> list[int]:
    """Return the tokens that the grammar forces, and then what followed them before, as in an
    earlier call of the same tool. The draft ends where the grammar forbids it."""
    forced = rules.forced()[:DRAFT_TOKENS_MAX]
    if (1 + len(forced)) / (1 + token_cost * len(forced)) < gain_min:
        forced = []
    draft = (forced + prompt_lookup(tokens + forced, token_cost, gain_min))[:DRAFT_TOKENS_MAX]
    return draft[: rules.allowed(draft)]


def best_draft(chance: float, token_cost: float, gain_min: float) -> tuple[float, int]:
    """Return the greatest speedup and its draft length, which is 0 below a speedup of `gain_min`.

    Each token is accepted with that `chance`. `token_cost` is the time of a further token in a
    pass, relative to the first.
    """
    expected, best = 1.0, (gain_min, 0)
    for count in range(1, DRAFT_TOKENS_MAX + 1):
        expected += chance**count
        best = max(best, (expected / (1 + token_cost * count), count))
    return best
