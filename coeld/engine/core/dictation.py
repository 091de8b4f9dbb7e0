"""Dictates an answer's tokens, so that two requests can be compared at the same positions."""

from collections import deque
from collections.abc import Iterable

from coeld.engine.core.sampler import GrammarMask


class Dictation:
    """Implements coeld.engine.core.sampler.TokenBudget. After its last token, the model chooses."""

    is_reached = False

    def __init__(self, tokens: Iterable[int]) -> None:
        self._tokens = deque(tokens)

    def forced(self, rules: GrammarMask | None) -> int | None:
        return self._tokens[0] if self._tokens else None

    def add(self, token: int) -> None:
        if self._tokens:
            self._tokens.popleft()

    def exhaust(self) -> bool:
        return False
