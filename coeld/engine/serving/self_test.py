"""Builds the request with which a device shows, after a relapse, that it computes correctly again.

The device coordinates it on the layout's route, with its own share or else as a standby. In a
group, the other ranks' checksums then check its results.

Its pages are private, so no other request depends on them.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from coeld.engine.core.request import FinishReason, Request
from coeld.errors import CoeldError

PROMPT_TOKENS: Final = 48
ANSWER_TOKENS: Final = 8
"""Both together are less than a page, so nothing is copied to other devices."""


class _Outcome:
    """Implements coeld.engine.core.request.Listener."""

    def __init__(self, report: Callable[[bool | None], None]) -> None:
        self._report = report

    def token(self, token: int) -> bool:
        return False

    def done(self, request: Request, reason: FinishReason) -> None:
        self._report(not request.stalls.divergences)

    def failed(self, request: Request, error: CoeldError) -> None:
        is_wrong = request.stalls.divergences or error.nodes
        self._report(False if is_wrong else None)


def self_test(vocab: int, context_tokens: int, report: Callable[[bool | None], None]) -> Request:
    """`report` gets whether it ran without NaN or disagreement, or None if it could not be run."""
    count = max(1, min(PROMPT_TOKENS, context_tokens - ANSWER_TOKENS))
    prompt = Random(0).choices(range(vocab), k=count)
    return Request("self-test", prompt, ANSWER_TOKENS, _Outcome(report), is_test=True)
