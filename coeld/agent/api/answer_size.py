"""Limits what the answers to one request keep in memory. Pure.

The context bounds the text of one answer, but `n`, several prompts and log probabilities multiply
that. A stream that keeps nothing may be of any length.
"""

from typing import Final

from coeld.agent.api.exchange import Exchange
from coeld.agent.api.server.body_budget import cost_bytes
from coeld.errors import BadRequest
from coeld.wire.requests import Admitted, AnswerEvent, Arguments, Reasoning, TextDelta

CHARS_MAX: Final = 8 << 20
LOGPROBS_MAX: Final = 1 << 17
"""Each token counts, and each of its alternatives."""
LOGPROB_BYTES: Final = 800
"""One takes this much memory: as it arrives, in the protocol's form, and as JSON."""


class AnswerSize:
    def __init__(self, exchange: Exchange) -> None:
        self._is_kept = exchange.keeps_stream or not exchange.parsed.stream
        ask = exchange.parsed.asks[0]
        self._logprobs_per_prompt_token = (
            ask.logprobs + 1 if ask.echo and ask.logprobs is not None else 0
        )
        self._choices = len(exchange.parsed.asks) // exchange.parsed.prompts if self._is_kept else 1
        self._answers = self._chars = self._logprobs = 0

    @property
    def memory_bytes(self) -> int:
        return cost_bytes(self._chars) + LOGPROB_BYTES * self._logprobs

    def add(self, event: AnswerEvent) -> None:
        """Raises BadRequest."""
        if isinstance(event, Admitted):
            self._check_prompt(event.prompt_tokens)
        if not (self._is_kept and isinstance(event, TextDelta | Reasoning | Arguments)):
            return
        self._chars += len(event.text)
        if isinstance(event, TextDelta):
            self._logprobs += sum(1 + len(one.top) for one in event.logprobs)
        if self._chars > CHARS_MAX:
            raise BadRequest(
                f"The answers exceed {CHARS_MAX} characters, and were cancelled. Stream them, or "
                "ask for fewer at once.",
                "n",
            )
        if self._logprobs > LOGPROBS_MAX:
            raise _too_many_logprobs()

    def _check_prompt(self, tokens: int) -> None:
        """A prompt's scores may come faster than a client reads, so streams have this limit too."""
        repeats = self._choices - self._answers % self._choices
        self._answers += 1
        if self._logprobs + repeats * tokens * self._logprobs_per_prompt_token > LOGPROBS_MAX:
            raise _too_many_logprobs()


def _too_many_logprobs() -> BadRequest:
    return BadRequest(
        f"The answer exceeds {LOGPROBS_MAX} log probabilities (of tokens and their alternatives), "
        "and was cancelled. Ask for fewer alternatives, tokens or answers at once.",
        "logprobs",
    )
