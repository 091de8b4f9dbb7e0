"""Closes a model's reasoning when it has used up its budget, so that the answer follows.

The sampler takes the closing tokens as if the model had chosen them. When they come depends on the
answer's tokens alone, so drafts and a change of coordinator make no difference.
"""

from functools import cache, partial
from typing import Final

from coeld.engine.core.sampler import GrammarMask
from coeld.engine.serving.text.dialects import HARMONY, Expected
from coeld.engine.serving.text.efforts import budget_of
from coeld.engine.serving.text.output_parser import OutputParser
from coeld.engine.serving.text.resuming import HARMONY_MARKS, closing_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.wire.requests import GenerationRequest

HARMONY_NEXT_MESSAGE: Final = "<|end|><|start|>assistant"
"""This leaves gpt-oss the choice between a call and its answer."""


class ReasoningBudget:
    """Follows one answer. `parser` gets each token after `add`."""

    def __init__(
        self, tokens: int, text: ModelText, expected: Expected, parser: OutputParser
    ) -> None:
        self._left, self._parser, self._decode = tokens, parser, text.decode
        self._closing_tokens = cache(partial(_closing_tokens, text, expected))
        self._forced: list[int] = []
        self.is_reached = False

    def forced(self, rules: GrammarMask | None) -> int | None:
        """Return the next token if the model has no choice. A character or a marker that the model
        has begun is finished first."""
        if not self._forced and self._left <= 0 and self._parser.is_settled:
            end = self._parser.reasoning_end
            tokens = self._closing_tokens(end) if end else []
            allowed = tokens[: rules.allowed(tokens)] if rules and tokens else tokens
            if allowed and end in self._decode(allowed):
                self._forced, self.is_reached = allowed, True
        return self._forced[0] if self._forced else None

    def add(self) -> None:
        """Count a token, after `forced` was called for its position."""
        self._forced = self._forced[1:]
        self._left -= bool(self._parser.reasoning_end)

    def exhaust(self) -> bool:
        """Have reasoning that only repeats itself closed now. Returns False outside of reasoning,
        and if the budget was used up already."""
        if self._left < 0 or not self._parser.reasoning_end:
            return False
        self._left = -1
        return True


def budget_for(
    text: ModelText, ask: GenerationRequest, expected: Expected, parser: OutputParser, begun: str
) -> ReasoningBudget | None:
    """`begun` is reasoning that the answer continues, which counts too."""
    if (tokens := budget_of(text.written, ask)) is None:
        return None
    return ReasoningBudget(tokens - len(text.tokens(begun)), text, expected, parser)


def _closing_tokens(text: ModelText, expected: Expected, end: str) -> list[int]:
    if expected.dialect is HARMONY:
        return text.continuation(HARMONY_NEXT_MESSAGE if expected.tools else HARMONY_MARKS[1])
    return text.continuation(closing_of(end, text.written))
