"""A response as it grows, and the event for each step of that. Pure."""

from copy import deepcopy
from typing import Any, Final, NamedTuple

from coeld.agent.api.openai_answer import logprob_json, omissions
from coeld.agent.api.responses_tools import Tools
from coeld.common.asking import Admitted, Arguments, CallBegun, Done, Reasoning, Said, Text


class Part(NamedTuple):
    """How the one part of an item is told."""

    field: str
    """Of the item, that holds it."""
    events: str
    """Beginning of their names, for the part."""
    text_events: str
    """The same, for its text."""
    place: str
    """Field of events that says which part."""
    plain: dict[str, Any]


PARTS: Final = {
    "message": Part(
        "content",
        "response.content_part",
        "response.output_text",
        "content_index",
        {"type": "output_text", "text": "", "annotations": [], "logprobs": []},
    ),
    "reasoning": Part(
        "summary",
        "response.reasoning_summary_part",
        "response.reasoning_summary_text",
        "summary_index",
        {"type": "summary_text", "text": ""},
    ),
}
CALL: Final = "response.function_call_arguments"
PREFIXES: Final = {"message": "msg", "reasoning": "rs", "function_call": "fc"}

Event = dict[str, Any]


def response_id(item_id: str) -> str:
    """The id of the response that an output item belongs to: msg_ABC_0 is part of resp_ABC."""
    return "resp_" + item_id.partition("_")[2].rpartition("_")[0]


class Answer:
    """`whole` is the response so far."""

    def __init__(self, ident: str, told: dict[str, Any], tools: Tools) -> None:
        """`told`: what else a response says from the beginning."""
        self.whole: dict[str, Any] = {
            "id": ident,
            "object": "response",
            "status": "in_progress",
            "error": None,
            "incomplete_details": None,
            "output": [],
            "usage": None,
            **told,
        }
        self._events: list[Event] = []
        self._count = 0
        self._tools = tools
        self._item: dict[str, Any] | None = None
        """The one that grows, the last of the output."""
        self._logprobs: list[dict[str, Any]] = []
        """They arrive ahead of the text of their tokens."""

    def take(self, said: Said) -> list[Event]:
        """What a stream tells."""
        if isinstance(said, Text):
            self._logprobs += map(logprob_json, said.logprobs)
        match said:
            case Admitted():
                self._tell("response.created", response=self._copy())
                self._tell("response.in_progress", response=self._copy())
            case Reasoning(text=text) if text:
                self._more("reasoning", text)
            case Text(text=text) if text:
                self._more("message", text)
            case CallBegun(call_id=ident, name=name):
                self._begin("function_call", call_id=ident, **self._tools.names(name), arguments="")
            case Arguments(text=text) if text and self._item:
                self._item["arguments"] += text
                self._tell_item(f"{CALL}.delta", delta=text)
            case Done():
                self._end(said)
        events, self._events = self._events, []
        return events

    def in_progress(self) -> Event:
        """A keep-alive event."""
        self._tell("response.in_progress", response=self._copy())
        return self._events.pop()

    def fail(self, code: str | None, why: str) -> list[Event]:
        """The last events of a response that breaks."""
        if not self._count:
            self._tell("response.created", response=self._copy())
        self.whole |= {"status": "failed", "error": {"code": code, "message": why}}
        self._tell("response.failed", response=self._copy())
        return self._events

    def _more(self, kind: str, text: str) -> None:
        """Of an answer, or of the thoughts before it."""
        part = PARTS[kind]
        if self._item is None or self._item["type"] != kind:
            self._begin(kind, **({"role": "assistant"} if kind == "message" else {}))
            assert self._item
            self._item[part.field] = [deepcopy(part.plain)]
            self._tell_item(f"{part.events}.added", **{part.place: 0}, part=dict(part.plain))
        (found,), logprobs = self._item[part.field], self._logprobs
        found["text"] += text
        found.get("logprobs", []).extend(logprobs)  # those of reasoning are not reported
        self._logprobs = []
        self._tell_part(f"{part.text_events}.delta", part, logprobs, delta=text)

    def _begin(self, kind: str, **fields: Any) -> None:
        self._close("completed")
        number = len(self.whole["output"])
        ident = f"{PREFIXES[kind]}_{self.whole['id'].partition('_')[2]}_{number}"
        self._item = {"id": ident, "type": kind, "status": "in_progress", **fields}
        if kind in PARTS:
            self._item[PARTS[kind].field] = []
        self.whole["output"].append(self._item)
        self._tell("response.output_item.added", output_index=number, item=dict(self._item))

    def _close(self, status: str) -> None:
        """The item that grows has all of its text."""
        if self._item is None:
            return
        self._item["status"] = status
        if part := PARTS.get(self._item["type"]):
            (found,) = self._item[part.field]
            self._tell_part(
                f"{part.text_events}.done", part, found.get("logprobs"), text=found["text"]
            )
            self._tell_item(f"{part.events}.done", **{part.place: 0}, part=found)
        else:
            said = {name: self._item[name] for name in ("name", "arguments")}
            self._tell_item(f"{CALL}.done", **said)
        index = len(self.whole["output"]) - 1
        self._tell("response.output_item.done", output_index=index, item=self._item)
        self._item = None

    def _end(self, done: Done) -> None:
        cut = done.finish_reason == "length"
        status = "incomplete" if cut else "completed"
        self._close(status)
        self.whole["x_coeld"] = omissions(done) | {"ignored_tools": self._tools.ignored}
        self.whole["status"] = status
        self.whole["incomplete_details"] = {"reason": "max_output_tokens"} if cut else None
        self.whole["usage"] = {
            "input_tokens": done.prompt_tokens,
            "input_tokens_details": {"cached_tokens": done.cached_tokens, "cache_write_tokens": 0},
            "output_tokens": done.completion_tokens,
            "output_tokens_details": {"reasoning_tokens": done.reasoning_tokens},
            "total_tokens": done.prompt_tokens + done.completion_tokens,
        }
        self._tell(f"response.{status}", response=self._copy())

    def _copy(self) -> dict[str, Any]:
        """As it is now: the output grows on."""
        return self.whole | {"output": list(self.whole["output"])}

    def _tell_part(self, kind: str, part: Part, logprobs: Any, **text: str) -> None:
        """More or all of its text."""
        probs: dict[str, Any] = {"logprobs": logprobs} if "logprobs" in part.plain else {}
        self._tell_item(kind, **{part.place: 0}, **text, **probs)

    def _tell_item(self, kind: str, **fields: Any) -> None:
        assert self._item
        index = len(self.whole["output"]) - 1
        self._tell(kind, item_id=self._item["id"], output_index=index, **fields)

    def _tell(self, kind: str, **fields: Any) -> None:
        self._events.append({"type": kind, "sequence_number": self._count, **fields})
        self._count += 1
