"""Sends the prompt of a text completion ahead of its answer, with log probabilities if asked."""

from collections.abc import Callable
from typing import Final

from msgspec import convert

from coeld.compression.rows import Rows
from coeld.engine.core.sampler import Likely, likeliest
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.wire.requests import GenerationRequest, Logprob, TextDelta

EVENT_TOKENS: Final = 32
"""One event carries the scores of this many tokens, because the agent buffers few events."""


class PromptEcho:
    """Call `score` for each token of the prompt after the first, and `flush` before any output."""

    def __init__(
        self,
        ask: GenerationRequest,
        prompt: list[int],
        text: ModelText,
        send: Callable[[TextDelta], None],
    ) -> None:
        self._model_text = text
        self._send = send
        self._top = ask.logprobs or 0
        self._text = ask.prompt if isinstance(ask.prompt, str) else text.decode(prompt)
        self._scores: list[Logprob] = []
        if ask.logprobs is not None:
            first = text.decode(prompt[:1])
            if isinstance(ask.prompt, str) and text.added_tokens(ask.prompt):
                first = ""  # the tokenizer has added it, so it must not shift the text offsets
            self._scores.append(Logprob(first, None, tuple(first.encode())))

    def discard(self) -> None:
        """Forget the prompt, which the client has already."""
        self._text = ""
        self._scores = []

    def score(self, logits: Rows, token: int) -> None:
        self.add(likeliest(logits, token, self._top))

    def add(self, likely: tuple[Likely, ...]) -> None:
        self._scores.append(convert(self._model_text.logprob(likely), Logprob))
        if len(self._scores) >= EVENT_TOKENS:
            self.flush()

    def flush(self) -> None:
        if self._text or self._scores:
            self._send(TextDelta(self._text, tuple(self._scores)))
        self.discard()
