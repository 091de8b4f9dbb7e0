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
DEFAULT_MESSAGE: Final = (
    "\n\nConsidering the limited time by the user, I have to give the solution based on the "
    "thinking directly now."
)
"""Qwen recommends this sentence. Answers are reported to be worse after a bare end marker."""


class ReasoningBudget:
    """Follows one answer. `parser` gets each token after `add`."""

    def __init__(
        self, tokens: int, message: str, text: ModelText, expected: Expected, parser: OutputParser
    ) -> None:
        self._left, self._parser, self._decode = tokens, parser, text.decode
        self._closing_tokens = cache(partial(_closing_tokens, text, expected))
        self._message = message
        self._forced: list[int] = []
        self.is_reached = False

    def forced(self, rules: GrammarMask | None) -> int | None:
        """Return the next token if the model has no choice. A character or a marker that the model
        has begun is finished first."""
        is_due = not self._forced and self._left <= 0 and self._parser.is_settled
        if is_due and (end := self._parser.reasoning_end):
            self._forced = self._closing(self._message, end, rules) or self._closing("", end, rules)
            self.is_reached |= bool(self._forced)
        return self._forced[0] if self._forced else None

    def _closing(self, message: str, end: str, rules: GrammarMask | None) -> list[int]:
        """Return no tokens if the grammar does not allow them up to the end marker."""
        tokens = self._closing_tokens(message, end)
        allowed = tokens[: rules.allowed(tokens)] if rules else tokens
        return allowed if end in self._decode(allowed) else []

    def add(self, token: int) -> None:
        """Count a token, after `forced` was called for its position. It can differ from the forced
        one if a coordinator of another release, with another budget, has begun the answer."""
        if self._forced[:1] not in ([], [token]):
            self._forced, self.is_reached = [], False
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
    left, message = tokens - len(text.tokens(begun)), ask.reasoning_budget_message
    if message is None:
        message = DEFAULT_MESSAGE if tokens and _has_room(text, ask, max(0, left)) else ""
    if left < 0:  # the interrupted answer may have a part of the message
        written = max(at for at in range(len(message) + 1) if begun.endswith(message[:at]))
        message = message[written:]
    return ReasoningBudget(left, message, text, expected, parser)


def _has_room(text: ModelText, ask: GenerationRequest, reasoning_tokens: int) -> bool:
    """The default message may take half of what `max_tokens` leaves for the answer."""
    needed = reasoning_tokens + 2 * len(text.tokens(DEFAULT_MESSAGE))
    return ask.max_tokens is None or ask.max_tokens >= needed


def _closing_tokens(text: ModelText, expected: Expected, message: str, end: str) -> list[int]:
    if expected.dialect is HARMONY:
        closing = HARMONY_NEXT_MESSAGE if expected.tools else HARMONY_MARKS[1]
    else:
        closing = closing_of(end, text.written)
    return text.continuation(text.escaper.escaped(message.partition(end)[0]) + closing)
