"""Builds a response of /v1/responses, and the stream event for each step."""

import time
from abc import abstractmethod
from copy import deepcopy
from typing import Any, Final, NamedTuple

from coeld.agent.api.exchange import Exchange, named_event
from coeld.agent.api.openai.answer import logprob_json, omissions
from coeld.agent.api.openai.responses_tools import Tools
from coeld.errors import CoeldError, ContextTooLong, RequestError
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    Reasoning,
    TextDelta,
)


class PartEvents(NamedTuple):
    """Describes how the single part of an output item is streamed."""

    field: str
    """The item holds the part in this field."""
    events: str
    """The names of the part's events begin with this."""
    text_events: str
    """The names of the events for its text begin with this."""
    plain: dict[str, Any]


PARTS: Final = {
    "message": PartEvents(
        "content",
        "response.content_part",
        "response.output_text",
        {"type": "output_text", "text": "", "annotations": [], "logprobs": []},
    ),
    "reasoning": PartEvents(
        "summary",
        "response.reasoning_summary_part",
        "response.reasoning_summary_text",
        {"type": "summary_text", "text": ""},
    ),
}
CALL: Final = "response.function_call_arguments"
PREFIXES: Final = {"message": "msg", "reasoning": "rs", "function_call": "fc"}


def response_id(item_id: str) -> str:
    """Return the id of the response that an output item belongs to: msg_ABC_0 is part of
    resp_ABC."""
    return "resp_" + item_id.partition("_")[2].rpartition("_")[0]


class ResponseBuilder(Exchange):
    """Implements the answering half of /v1/responses."""

    refusals_in_stream = (ContextTooLong,)
    """OpenAI reports this in the stream, and Codex recognizes an overflow only there."""
    keeps_stream = True
    _tools: Tools
    _echoed: dict[str, Any]
    """Holds what a response repeats of its request."""

    def begin(self, ident: str, now_s: float, model: str) -> None:
        self._response: dict[str, Any] = {
            "id": f"resp_{ident}",
            "object": "response",
            "status": "in_progress",
            "error": None,
            "incomplete_details": None,
            "output": [],
            "usage": None,
            **self._echoed,
            "created_at": int(now_s),
            "completed_at": None,
            "model": model,
        }
        self._events = b""
        self._count = 0
        self._item: dict[str, Any] | None = None
        """This item, the last of the output, is still growing."""
        self._logprobs: list[dict[str, Any]] = []
        """These have arrived without text."""

    def change_model(self, model: str) -> None:
        self._response["model"] = model

    def take(self, piece: AnswerEvent) -> bytes:
        if isinstance(piece, TextDelta):
            self._logprobs += map(logprob_json, piece.logprobs)
        match piece:
            case Admitted(sampling=sampling):
                self._response |= {k: v for k, v in sampling.items() if k in self._echoed}
                return self.alive()
            case Reasoning(text=text) if text:
                self._append_text("reasoning", text)
            case TextDelta(text=text) if text:
                self._append_text("message", text)
            case CallBegun(call_id=ident, name=name):
                self._begin("function_call", call_id=ident, **self._tools.names(name), arguments="")
            case Arguments(text=text) if text and self._item:
                self._item["arguments"] += text
                self._emit_item(f"{CALL}.delta", delta=text)
            case Done():
                self._end(piece)
        return self._flush()

    def whole(self) -> dict[str, Any]:
        return self._response

    def alive(self) -> bytes:
        if not self._count:
            self._emit("response.created", response=self._response)
        self._emit("response.in_progress", response=self._response)
        return self._flush()

    def broken(self, exc: CoeldError) -> bytes:
        if not self._count:
            self._emit("response.created", response=self._response)
        general = "invalid_prompt" if isinstance(exc, RequestError) else "server_error"
        code = exc.code if isinstance(exc, ContextTooLong) else general
        self._response |= {"status": "failed", "error": {"code": code, "message": str(exc)}}
        self._emit("response.failed", response=self._response)
        return self._flush()

    def _append_text(self, kind: str, text: str) -> None:
        """Add text to the answer, or to the reasoning before it."""
        part = PARTS[kind]
        if self._item is None or self._item["type"] != kind:
            self._begin(kind, **({"role": "assistant"} if kind == "message" else {}))
            assert self._item
            self._item[part.field] = [deepcopy(part.plain)]
            self._emit_item(f"{part.events}.added", part=part.plain)
        (found,), logprobs = self._item[part.field], self._logprobs
        found["text"] += text
        found.get("logprobs", []).extend(logprobs)  # those of reasoning are not reported
        self._logprobs = []
        self._emit_text("delta", part, logprobs, delta=text)

    def _begin(self, kind: str, **fields: Any) -> None:
        self._close("completed")
        number = len(self._response["output"])
        ident = f"{PREFIXES[kind]}_{self._response['id'].partition('_')[2]}_{number}"
        self._item = {"id": ident, "type": kind, "status": "in_progress", **fields}
        if kind in PARTS:
            self._item[PARTS[kind].field] = []
        self._response["output"].append(self._item)
        self._emit("response.output_item.added", output_index=number, item=self._item)

    def _close(self, status: str) -> None:
        """Finish the current item, if there is one."""
        if self._item is None:
            return
        self._item["status"] = status
        if part := PARTS.get(self._item["type"]):
            (found,) = self._item[part.field]
            self._emit_text("done", part, found.get("logprobs"), text=found["text"])
            self._emit_item(f"{part.events}.done", part=found)
        else:
            call = {name: self._item[name] for name in ("name", "arguments")}
            self._emit_item(f"{CALL}.done", **call)
        index = len(self._response["output"]) - 1
        self._emit("response.output_item.done", output_index=index, item=self._item)
        self._item = None

    def _end(self, done: Done) -> None:
        cut = done.finish_reason == "length"
        status = "incomplete" if cut else "completed"
        self._close(status)
        self._response["x_coeld"] = omissions(done) | {"ignored_tools": self._tools.ignored}
        self._response["status"] = status
        self._response["completed_at"] = None if cut else int(time.time())
        self._response["incomplete_details"] = {"reason": "max_output_tokens"} if cut else None
        self._response["usage"] = {
            "input_tokens": done.prompt_tokens,
            "input_tokens_details": {"cached_tokens": done.cached_tokens, "cache_write_tokens": 0},
            "output_tokens": done.completion_tokens,
            "output_tokens_details": {"reasoning_tokens": done.reasoning_tokens},
            "total_tokens": done.prompt_tokens + done.completion_tokens,
        }
        if self._response["store"]:
            self._response["store"] = self._store()
        self._emit(f"response.{status}", response=self._response)

    @abstractmethod
    def _store(self) -> bool:
        """Store the finished response, and return whether there was room for it."""

    def _flush(self) -> bytes:
        events, self._events = self._events, b""
        return events

    def _emit_text(self, step: str, part: PartEvents, logprobs: Any, **text: str) -> None:
        probs: dict[str, Any] = {"logprobs": logprobs} if "logprobs" in part.plain else {}
        self._emit_item(f"{part.text_events}.{step}", **text, **probs)

    def _emit_item(self, kind: str, **fields: Any) -> None:
        assert self._item
        if part := PARTS.get(self._item["type"]):
            fields = {f"{part.field}_index": 0} | fields
        index = len(self._response["output"]) - 1
        self._emit(kind, item_id=self._item["id"], output_index=index, **fields)

    def _emit(self, kind: str, **fields: Any) -> None:
        self._events += named_event(kind, sequence_number=self._count, **fields)
        self._count += 1
