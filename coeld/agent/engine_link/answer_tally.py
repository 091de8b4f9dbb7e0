"""Counts what an answer costs its coordinator, for the swarm's workload and measured speed."""

from dataclasses import dataclass
from typing import Final

from coeld.swarm.events import Answered
from coeld.wire.requests import Admitted, AnswerEvent, DecodeProgress, Done, PromptProgress
from coeld.wire.workload import draft_outcome

TIMED_TOKENS_MIN: Final = 8


@dataclass
class AnswerTally:
    is_timed: bool
    """The answer began here, and no other request has run beside it."""
    _prompt_tokens: int = 0
    _cached_tokens: int | None = None
    _answer_tokens: int = 0
    _decode_s: float = 0.0
    _drafts: tuple[float, float] = 0.0, 0.0

    def add(self, event: AnswerEvent) -> None:
        match event:
            case Admitted():
                self._prompt_tokens = event.prompt_tokens
            case PromptProgress():
                self._cached_tokens = event.cached_tokens
            case DecodeProgress():
                self._answer_tokens = event.generated_tokens
            case Done():
                self._prompt_tokens, self._cached_tokens = event.prompt_tokens, event.cached_tokens
                self._answer_tokens = event.completion_tokens
                self._decode_s = 0.0 if event.stalls else event.decode_s
                self._drafts = draft_outcome(event.decode_split, self._decode_s)

    def result(self, took_s: float) -> Answered | None:
        """Return None unless the prefill has begun. A prompt whose client gave up counts in full,
        since a better layout might have finished it in time."""
        if self._cached_tokens is None:
            return None
        prompt, answer = self._prompt_tokens, self._answer_tokens
        is_timed = self.is_timed and answer >= TIMED_TOKENS_MIN
        token_us = round(1e6 * self._decode_s / (answer - 1)) if is_timed else 0
        percents = (round(100 * each) for each in self._drafts)
        return Answered(
            prompt - self._cached_tokens, answer, took_s, token_us, prompt + answer // 2, *percents
        )
