"""Joins the attempts of several coordinators into one answer. Pure.

A later coordinator gets the same seed, date, limits and KL budget as the first, and the
tokens whose output the client has. It passes them through its sampler, grammar and parser without
sending anything, so it goes on with the same text, also within reasoning or a tool call. The
answer's text would restore neither the sampler nor a grammar, and tokenizes differently.
"""

from msgspec.structs import replace

from coeld.agent.forwarding.protocol import Output
from coeld.ids import NodeId
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    DecodeProgress,
    Done,
    GenerationRequest,
    PromptProgress,
    Relayed,
    TokensSent,
)


class Continuation:
    """Follows one forwarded request. Times are on any monotonic clock."""

    def __init__(self, ask: GenerationRequest, limits: Relayed) -> None:
        """`ask` has its seed and its KL budget."""
        self._ask, self._limits = ask, limits
        self._has_begun = False
        self._is_admitted = False
        self.tokens: list[int] = []
        self._output: list[AnswerEvent] = []
        """This waits for its tokens. If they never come, the next coordinator repeats it."""
        self._prefill = PromptProgress(0)
        self._first_token_s: float | None = None
        self._last_event_s = 0.0
        self._stalled_since_s: float | None = None
        self._stalls_s: list[float] = []
        self._coordinators: list[NodeId] = []
        """These have generated tokens, and then failed."""
        self._inherited = 0

    @property
    def was_waiting(self) -> bool:
        return self._is_admitted and not self._has_begun

    def request(self, is_remote: bool) -> GenerationRequest:
        """Return the request for the next coordinator."""
        relayed = replace(self._limits, is_remote=is_remote, tokens=(*self.tokens,))
        ticket = self._ask.ticket._replace(has_begun=self._has_begun)
        return replace(self._ask, relayed=relayed, ticket=ticket)

    def interrupted(self, coordinator: NodeId) -> None:
        if len(self.tokens) > self._inherited:
            self._coordinators.append(coordinator)
        self._inherited, self._output = len(self.tokens), []
        if not self.tokens:
            self._first_token_s = None
        if self._is_admitted and self._stalled_since_s is None:
            self._stalled_since_s = self._last_event_s

    def take(self, event: AnswerEvent, now_s: float) -> list[AnswerEvent]:
        """Return the events that the client is to see now."""
        if isinstance(event, Output):
            self._output.append(event)
            return []
        self._last_event_s = now_s
        self._has_begun |= not isinstance(event, Admitted)
        if self._stalled_since_s is not None and not isinstance(event, Admitted):
            self._stalls_s.append(round(now_s - self._stalled_since_s, 3))
            self._stalled_since_s = None
        match event:
            case Admitted():
                self._limits = replace(self._limits, prompt_crc=event.prompt_crc)
                if self._is_admitted:
                    return []
                self._pin(event)
            case PromptProgress():
                self._prefill = event
            case DecodeProgress() if self._first_token_s is None:
                self._first_token_s = now_s
            case TokensSent(tokens):
                self.tokens += tokens
                output, self._output = self._output, []
                return output
            case Done():
                return [*self._output, self._whole(event, now_s)]
        return [event]

    def _pin(self, admitted: Admitted) -> None:
        """Keep what the first coordinator has recalled, which another may not know."""
        self._is_admitted, ask = True, self._ask
        messages = ask.messages and tuple(
            replace(one, spelling=admitted.spellings.get(at, ()))
            for at, one in enumerate(ask.messages)
        )
        self._ask = replace(ask, messages=messages, date_s=admitted.date_s or ask.ticket.arrived_s)

    def _whole(self, done: Done, now_s: float) -> Done:
        """Extend the last coordinator's account to the whole answer."""
        done = replace(done, stalls=[*self._stalls_s, *done.stalls])
        if not self._inherited:
            return done
        return replace(
            done,
            cached_tokens=self._prefill.cached_tokens or 0,
            prefill_s=round(self._prefill.elapsed_s, 6),
            decode_s=round(now_s - (self._first_token_s or now_s), 6),
            devices=(*self._coordinators, *done.devices),
        )
