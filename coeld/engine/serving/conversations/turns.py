"""Follows the turns of a model's conversations, and prefills rewritten ones while it is idle.

Many templates print a finished turn differently from how it was generated, usually without its
reasoning. Everything after that, with all tool results, would be prefilled when the user asks
again. So after an answer, the beginning of the next prompt is rendered, and prefilled if the cache
lacks it. Such a *prefetch* is optional (coeld.engine.model.activity), and resumes from the cache
after an interruption.
"""

import dataclasses
import json
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from coeld.engine.core.request import FinishReason, Request
from coeld.engine.serving.answer import OutputSink
from coeld.engine.serving.conversations.misses import MissLog, common_prefix
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.text.chat_template import spelling_of
from coeld.engine.serving.text.history import Messages
from coeld.engine.serving.text.prompts import next_prompt, shared_prefixes
from coeld.engine.serving.text.tokenizer import Context, ModelText
from coeld.engine.serving.vision.images import Files
from coeld.errors import BadRequest, CoeldError, ContextTooLong
from coeld.sizing.context import PAGE_TOKENS
from coeld.wire import requests as events
from coeld.wire.conversations import digests
from coeld.wire.ipc.events import Payload
from coeld.wire.requests import Call, GenerationRequest, Message

PREFETCH_TOKENS_MIN: Final = PAGE_TOKENS // 2
"""Fewer rewritten tokens are left to the next request."""
PREFETCHES_MAX: Final = 8
"""At most this many prefetches wait, up to two for each turn."""


@dataclass(eq=False)
class _Turn:
    """Passes a request's events on, and collects its answer as the client will send it back."""

    id: str
    ask: GenerationRequest
    files: Files
    sink: OutputSink
    on_opened: Callable[["_Turn", int], None]
    on_done: Callable[["_Turn"], None]
    prompt: list[int] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)
    """This is the request's own list. The request is not kept, since its grammar can be large."""
    prefetched: list[list[int]] = field(default_factory=list)
    """Both forms of an answer share this list of prompts, as they often render the same."""
    kl_budget: float = 0.0
    answer: Message = field(default_factory=lambda: Message(role="assistant", content=""))
    digest: str = ""
    opened: bool = False

    def send(self, payload: Payload) -> None:
        self.sink.send(payload)
        answer = self.answer
        match payload:
            case events.TextDelta(text):
                self.answer = replace(answer, content=answer.content + text)
            case events.Reasoning(text):
                self.answer = replace(answer, reasoning=answer.reasoning + text)
            case events.CallBegun(call_id=call_id, name=name):
                self.answer = replace(answer, calls=(*answer.calls, Call(id=call_id, name=name)))
            case events.Arguments(text=text):
                call = replace(answer.calls[-1], arguments=text)
                with suppress(ValueError, RecursionError):
                    call = replace(call, arguments=json.loads(text))
                self.answer = replace(answer, calls=(*answer.calls[:-1], call))
            case events.PromptProgress(cached_tokens=int(cached)) if not self.opened:
                self.opened = True
                self.on_opened(self, cached)
            case events.Done():
                self.on_done(self)


class TurnTracker:
    """Belongs to the scheduler's thread. It is also the listener of its prefetches."""

    def __init__(self, text: ModelText, recall: Recall, has_state: bool) -> None:
        """A model that `has_state` resumes only at checkpoints."""
        self.recall = recall
        self._text, self._has_state = text, has_state
        self._misses = MissLog(text)
        self._answered = deque[_Turn](maxlen=PREFETCHES_MAX)
        self._prefetching: _Turn | None = None
        """The latest prefetch is for this turn, which stays in `_answered` until that has ended."""

    def recalled(self, ask: GenerationRequest) -> GenerationRequest:
        """Return the request with what is remembered of its conversation, and with the time at
        which it arrived. That is by its entry's clock, since this device's may be wrong."""
        if ask.date_s is not None:
            return ask
        if ask.cache_prompt and ask.messages:
            with suppress(RecursionError):  # rendering refuses such arguments
                ask = self.recall.applied(ask)
        return replace(ask, date_s=ask.ticket.arrived_s or time.time())

    def begin(
        self,
        ask: GenerationRequest,
        files: Files,
        sink: OutputSink,
        build: Callable[[GenerationRequest, OutputSink], Request],
    ) -> Request:
        """Build a request, and follow it to its end. Raises what `build` does."""
        if not ask.cache_prompt:
            return build(ask, sink)
        ask = self.recalled(ask)
        turn = _Turn(sink.id, ask, files, sink, self._on_opened, self._on_done)
        request = build(ask, turn)
        turn.prompt, turn.tokens, turn.kl_budget = request.prompt, request.tokens, request.kl_budget
        if ask.messages and not ask.context:
            history = list(digests(ask))
            turn.digest = history[-1]
            for superseded in [each for each in self._answered if each.digest in history]:
                self._answered.remove(superseded)
            if self._has_state:
                request.shared_prefixes = shared_prefixes(self._text, ask)
        return request

    def _on_opened(self, turn: _Turn, cached: int) -> None:
        if not turn.ask.echo:
            self._misses.check(turn.ask.cache_scope, turn.prompt, cached, turn.ask.messages or ())
        self._misses.add(turn.ask.cache_scope, turn.prompt)

    def _on_done(self, turn: _Turn) -> None:
        ask, answer = turn.ask, turn.answer
        if not ask.messages or ask.context is not None or ask.messages[-1].role == "assistant":
            return  # the next request will not be these messages and this answer
        if ask.relayed and ask.relayed.tokens:
            return  # only the end of the answer was collected here
        with suppress(BadRequest, RecursionError):  # the client's next request is refused too
            if answer.calls:
                output = self._text.decode(turn.tokens[len(turn.prompt) :])
                turn.answer = replace(answer, spelling=spelling_of(self._text, ask, answer, output))
                self.recall.keep_spelling(ask, turn.answer)
            for returned in _as_returned(turn.answer, ask.messages):
                self._answered.append(dataclasses.replace(turn, answer=returned))

    # ---- prefetches -------------------------------------------------------------------------

    @property
    def may_prefetch(self) -> bool:
        return bool(self._answered)

    def next_prefetch(self, context: Context) -> Request | None:
        """Return a request that prefills the latest rewritten turn, if there is one."""
        while self._answered:
            turn = self._answered.pop()
            try:
                prompt = next_prompt(self._text, turn.ask, turn.answer, context, turn.files)
            except (BadRequest, ContextTooLong):
                continue
            cached = max(common_prefix(prompt.tokens, t) for t in (turn.tokens, *turn.prefetched))
            if len(prompt.tokens) - cached > PREFETCH_TOKENS_MIN:
                request = Request(
                    f"{turn.id}-prefetch",
                    prompt.tokens,
                    0,
                    self,
                    cache_prompt=True,
                    tenant=turn.ask.tenant,
                    cache_scope=turn.ask.cache_scope,
                    kl_budget=turn.kl_budget,
                    images=prompt.images,
                    optional=True,
                )
                self._answered.append(turn)
                self._prefetching = turn
                return request
        return None

    def token(self, token: int) -> bool:
        return True

    def done(self, request: Request, reason: FinishReason) -> None:
        self._misses.add(request.cache_scope or b"", request.prompt)
        if self._prefetching is not None:
            self._prefetching.prefetched.append(request.prompt)
        self._end_prefetch()

    def failed(self, request: Request, error: CoeldError) -> None:
        self._end_prefetch()

    def _end_prefetch(self) -> None:
        if self._prefetching is not None and self._prefetching in self._answered:
            self._answered.remove(self._prefetching)
        self._prefetching = None


def _as_returned(answer: Message, history: Messages) -> list[Message]:
    """Return the forms in which the client may send an answer back: some omit the reasoning.

    Both are possible until the client has returned any, since the earlier answers may have had
    none. The last form is prefetched first.
    """
    if not answer.reasoning or any(one.reasoning for one in history):
        return [answer]
    return [answer, replace(answer, reasoning="")]
