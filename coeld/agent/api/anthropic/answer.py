"""Builds responses of Anthropic's Messages API: the message and its stream events. Pure."""

from typing import Any, Final

from coeld.agent.api.anthropic.request import parse
from coeld.agent.api.exchange import Exchange, named_event
from coeld.agent.api.failures import as_anthropic, failure
from coeld.agent.api.openai.answer import omissions
from coeld.agent.api.openai.request import loads
from coeld.errors import CoeldError
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    Reasoning,
    TextDelta,
)

STOP_REASONS: Final = {"stop": "end_turn", "length": "max_tokens", "tool_calls": "tool_use"}
SIGNATURE: Final = "unsigned"
"""Clients expect one on every thinking block. It is not checked when it comes back."""
PINGS_MAX: Final = 10
"""After this many pings, the first block begins ahead of its text."""


class Messages(Exchange):
    """Answers one request to /v1/messages."""

    def __init__(self, body: bytes) -> None:
        self.parsed = parse(body)
        self._content: list[dict[str, Any]] = []
        """The last block is open until the next one starts or the message ends."""
        self._started = False
        self._pings = 0

    def begin(self, ident: str, now_s: float, model: str) -> None:
        self._message: dict[str, Any] = {
            "id": f"msg_{ident}",
            "type": "message",
            "role": "assistant",
            "model": model,
            "content": self._content,
            "stop_reason": None,
            "stop_sequence": None,
        }

    def change_model(self, model: str) -> None:
        self._message["model"] = model

    def take(self, piece: AnswerEvent) -> bytes:
        match piece:
            case Admitted(prompt_tokens=tokens):
                return self._start_message(tokens)
            # Some models always reason; a client that did not ask expects text in the first block.
            case Reasoning(text=text) if text and self.parsed.asks[0].effort != "none":
                return self._append("thinking", text, signature="")
            case TextDelta(text=text) if text:
                return self._append("text", text)
            case CallBegun(call_id=ident, name=name):
                return self._start({"type": "tool_use", "id": ident, "name": name, "input": {}})
            case Arguments(text=text):  # the engine sends a call's arguments whole
                self._content[-1]["input"] = loads(text)
                return self._delta("input_json", partial_json=text)
            case Done():
                return self._stop_block() + self._finish(piece)
        return b""

    def whole(self) -> dict[str, Any]:
        return self._message

    def alive(self) -> bytes:
        """The SDKs drop pings, and pass on empty deltas. Those need a block, which stays empty if
        the model begins with something else, so one is begun only after a long wait."""
        self._pings += 1
        kind = self._content[-1]["type"] if self._content else self._early_block()
        if kind == "thinking":
            return self._start_message(0) + self._append(kind, "", signature="")
        if kind == "text":
            return self._start_message(0) + self._append(kind, "")
        return named_event("ping")

    def end(self) -> bytes:
        return named_event("message_stop")

    def broken(self, exc: CoeldError) -> bytes:
        return b"event: error\ndata: " + bytes(as_anthropic(failure(exc)).body) + b"\n\n"

    def _early_block(self) -> str | None:
        """Return the type of the first block, if it should begin now. Clients expect a required
        call in the first block, and parse every text block of structured output."""
        ask = self.parsed.asks[0]
        if self._pings <= PINGS_MAX:
            return None
        if ask.effort != "none":
            return "thinking"
        return None if ask.tool_choice == "required" or (ask.tools and ask.form) else "text"

    def _start_message(self, prompt_tokens: int) -> bytes:
        if self._started:
            return b""
        self._started = True
        return named_event(
            "message_start", message=self._message | {"usage": _usage(prompt_tokens)}
        )

    def _append(self, kind: str, text: str, **fields: str) -> bytes:
        is_open = self._content and self._content[-1]["type"] == kind
        events = b"" if is_open else self._start({"type": kind, kind: "", **fields})
        self._content[-1][kind] += text
        return events + self._delta(kind, **{kind: text})

    def _start(self, block: dict[str, Any]) -> bytes:
        events = self._stop_block()
        self._content.append(block)
        return events + self._block_event("start", content_block=block)

    def _stop_block(self) -> bytes:
        if not self._content:
            return b""
        if self._content[-1]["type"] != "thinking":
            return self._block_event("stop")
        self._content[-1]["signature"] = SIGNATURE
        return self._delta("signature", signature=SIGNATURE) + self._block_event("stop")

    def _delta(self, kind: str, **fields: str) -> bytes:
        return self._block_event("delta", delta={"type": f"{kind}_delta", **fields})

    def _block_event(self, step: str, **fields: Any) -> bytes:
        return named_event(f"content_block_{step}", index=len(self._content) - 1, **fields)

    def _finish(self, done: Done) -> bytes:
        sequence = done.stop_sequence if done.finish_reason == "stop" else None
        reason = "stop_sequence" if sequence else STOP_REASONS[done.finish_reason]
        delta = {"stop_reason": reason, "stop_sequence": sequence}
        usage = _usage(done.prompt_tokens, done.cached_tokens, done.completion_tokens)
        totals = {"usage": usage, "x_coeld": omissions(done)}
        self._message |= {**delta, **totals}
        return named_event("message_delta", delta=delta, **totals)


def _usage(prompt: int, cached: int = 0, output: int = 0) -> dict[str, int]:
    """Unlike OpenAI's `prompt_tokens`, `input_tokens` excludes cached tokens."""
    return {
        "input_tokens": prompt - cached,
        "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": cached,
        "output_tokens": output,
    }
