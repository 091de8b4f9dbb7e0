"""Turns an Ask into a scheduler request, and its tokens into events for the agent."""

import secrets
import string
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple, Protocol

from coeld.asking import Ask
from coeld.datapath.request import FinishReason, Request
from coeld.datapath.sampling import Chooser, Rules
from coeld.datapath.spent import Quality
from coeld.engine.calls import Parsed
from coeld.engine.protocol import error_to_json
from coeld.engine.reading import Said
from coeld.engine.text import Context, Stream, Text, sampling_of
from coeld.errors import CoeldError
from coeld.store.shape import NARROW_BITS

LETTERS: Final = string.ascii_letters + string.digits
ID_LETTERS: Final = 9
"""Of a call's id, as Mistral's templates want it."""


class Teller(Protocol):
    """The engine, as far as answers know it."""

    narrow: int

    @property
    def experts(self) -> int: ...

    def count(self, **asked: int) -> None: ...

    def pausing(self) -> AbstractContextManager[None]:
        """While something may keep all threads of this process from running."""
        ...

    def said(self, ident: str, event: str, **fields: Any) -> None: ...

    def ended(self, ident: str, event: str, **fields: Any) -> None: ...


class Way(NamedTuple):
    """What an answer begins with, how it is read, and what it is kept to."""

    prompt: list[int]
    stream: Stream
    rules: Rules | None
    dropped_messages: int


def request_for(
    ident: str, ask: Ask, text: Text, way: Way, context: Context, teller: Teller, kl_budget: float
) -> Request:
    """Raises BadRequest, ContextTooLong."""
    param = "prompt" if ask.messages is None else "messages"
    tokens_max = context.room(way.prompt, ask.max_tokens, param)
    text.check(ask.logit_bias, "logit_bias")
    chooser = Chooser(
        sampling_of(ask, text.manifest.sampling),
        way.prompt,
        rules=way.rules,
        top=ask.logprobs,
        endless=False,
    )
    answer = Answer(ident, ask, text, way, chooser, teller)
    return Request(
        id=ident,
        prompt=way.prompt,
        tokens_max=tokens_max,
        listener=answer,
        progress=answer.progress,
        chooser=chooser,
        eos_tokens=frozenset(text.manifest.eos_tokens),
        quality=Quality(kl_budget if ask.kl_budget is None else ask.kl_budget),
        cache_prompt=ask.cache_prompt,
    )


class Answer:
    """Tells what one request's tokens say. The decoder's thread."""

    def __init__(
        self, ident: str, ask: Ask, text: Text, way: Way, chooser: Chooser, teller: Teller
    ) -> None:
        self._ident, self._text, self._stream = ident, text, way.stream
        self._dropped_messages, self._wants_context = way.dropped_messages, ask.context is not None
        self._is_json = ask.form is not None and ask.form.kind == "json_schema"
        self._chooser, self._teller = chooser, teller
        self._narrow = self._reasoning_tokens = 0

    def progress(self, tokens: int) -> None:
        self._teller.said(self._ident, "progress", read_tokens=tokens)

    def token(self, token: int) -> bool:
        self._teller.count(tokens=1)
        self._narrow = max(self._narrow, self._teller.narrow)
        pieces, stopped = self._stream.push(token)
        self._reasoning_tokens += any(said.kind == "reasoning" for said in pieces)
        if self._chooser.likely:
            logprobs = [self._text.logprob(self._chooser.likely)]
            self._teller.said(self._ident, "token", text="", logprobs=logprobs)
        self._tell(pieces)
        return stopped

    def _tell(self, pieces: Sequence[Said]) -> None:
        for kind, text in pieces:
            self._teller.said(self._ident, "token" if kind == "text" else kind, text=text)

    def _tell_calls(self, calls: Sequence[Parsed]) -> None:
        for index, (name, arguments) in enumerate(calls):
            call_id = "".join(secrets.choice(LETTERS) for _ in range(ID_LETTERS))
            self._teller.said(self._ident, "call", index=index, call_id=call_id, name=name)
            self._teller.said(self._ident, "arguments", index=index, text=arguments)

    def done(self, request: Request, reason: FinishReason) -> None:
        ending, stop = self._stream.finish(cut=reason == "length"), self._stream.stopped_by
        self._tell(ending.pieces)
        self._tell_calls(ending.calls)
        if stop is not None:
            reason = "length" if self._is_json else "stop"
        self._teller.ended(
            self._ident,
            "done",
            finish_reason="tool_calls" if ending.calls else reason,
            stop_sequence=stop if reason == "stop" else None,
            incomplete_call=ending.incomplete_call,
            dropped_messages=self._dropped_messages,
            context=request.tokens if self._wants_context else (),
            repeats=self._chooser.repeats,
            prompt_tokens=len(request.prompt),
            cached_tokens=request.reused,
            completion_tokens=request.generated,
            reasoning_tokens=self._reasoning_tokens,
            prefill_s=round(request.prefill_s, 6),
            decode_s=round(request.decode_s, 6),
            prefill_split=request.prefill_split.to_json(),
            decode_split=request.split.to_json(),
            stalls=[round(stall_s, 3) for stall_s in request.stalls_s],
            wire=request.quality.to_json(),
            narrow={
                "experts": max(self._narrow, self._teller.narrow),
                "of": self._teller.experts,
                "bits": NARROW_BITS,
            },
        )

    def failed(self, _request: Request, error: CoeldError) -> None:
        self._teller.ended(self._ident, "error", **error_to_json(error))
