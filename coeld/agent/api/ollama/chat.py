"""Translates Ollama's /api/chat and /api/generate to and from OpenAI's requests.

Ollama silently cuts a conversation that exceeds the context; here that takes `truncate: true` or
`num_ctx`.
"""

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, ClassVar, Final, Literal, TypeVar

from msgspec import Struct

from coeld.agent.api.exchange import Exchange, json_line
from coeld.agent.api.failures import as_ollama, failure
from coeld.agent.api.ollama.keep_alive import keep_alive_s
from coeld.agent.api.openai.answer import logprob_json, omissions
from coeld.agent.api.openai.attachments import ATTACHMENTS_MAX
from coeld.agent.api.openai.budgets import without_nested_budgets
from coeld.agent.api.openai.ignored import others, report, undeclared
from coeld.agent.api.openai.messages import paragraphs
from coeld.agent.api.openai.nulls import Fields
from coeld.agent.api.openai.request import (
    REPEAT_LAST_N,
    SHARED,
    ParsedBody,
    json_object,
    loads,
    parse,
    shared,
    typed,
)
from coeld.errors import BadRequest, CoeldError
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    Reasoning,
    TextDelta,
)

RENAMED: Final = {"thinking": "reasoning_content", "tool_name": "name"}
"""OpenAI has other names for these fields of a message."""
OPTIONS: Final = SHARED | {"num_ctx", "num_predict"}
ROLES: Final = ("system", "developer", "user", "assistant", "tool", "function", "thinking")


class Options(Struct):
    num_ctx: int = 0


class OllamaBody(Struct, kw_only=True):
    """Holds the fields that both kinds of requests have."""

    model: str
    stream: bool = True
    format: str | dict[str, Any] = ""
    """This is "json", or a JSON schema."""
    options: Fields = {}
    think: bool | Literal["low", "medium", "high", "max"] | None = None
    truncate: bool | None = None
    shift: bool = True
    keep_alive: float | str | None = None
    logprobs: bool = False
    top_logprobs: int = 0
    cache_salt: str = ""
    x_coeld: dict[str, Any] | None = None


class OllamaChatBody(OllamaBody, kw_only=True):
    """Holds a request to /api/chat."""

    messages: list[Fields] = []
    tools: list[dict[str, Any]] = []
    documents: list[Any] = []


class GenerateBody(OllamaBody, kw_only=True):
    """Holds a request to /api/generate."""

    prompt: str = ""
    system: str = ""
    images: list[str] | None = None
    raw: bool = False
    """The prompt goes to the model as it is."""
    suffix: str = ""
    template: str = ""
    context: list[int] = []


Body = TypeVar("Body", bound=OllamaBody)


class Ollama(Exchange):
    """Implements what both kinds of answers have in common."""

    media_type: ClassVar = "application/x-ndjson"

    def begin(self, ident: str, now_s: float, model: str) -> None:
        when = datetime.fromtimestamp(now_s, UTC).isoformat().replace("+00:00", "Z")
        self._frame = {"model": self._name, "created_at": when}
        self._pieces: list[AnswerEvent] = []
        reason = "unload" if self.keep_alive_s == 0 else "load"
        self._end: dict[str, Any] = {"done": True, "done_reason": reason}

    def _read(self, body: bytes, kind: type[Body]) -> Body:
        """Decode a body, and note the fields that are ignored. Raises BadRequest."""
        self._began_ns, self._load_ns = time.monotonic_ns(), 0
        fields = json_object(body)
        params = typed(fields, kind)
        options = others(without_nested_budgets(params.options), OPTIONS, "options.")
        self._ignored = [*report(undeclared(fields, params)), *report(options)]
        return params

    def _parse(
        self, body: OllamaBody, kind: Literal["chat", "text"], source: dict[str, Any]
    ) -> None:
        """Set `parsed` from the body and the fields in `source`. Raises BadRequest."""
        self._name, self.keep_alive_s = body.model, keep_alive_s(body.keep_alive)
        if not any(source.values()):  # it only wants the model opened or closed
            self.parsed = ParsedBody(kind, body.model, False, False, ())
            return
        tokens = max(0, typed(body.options, Options, "options").num_ctx)
        common: dict[str, Any] = {"model": body.model, "stream": body.stream}
        if kind == "chat":
            common["truncate"] = True if tokens and body.truncate is None else body.truncate
            common |= {"logprobs": body.logprobs, "top_logprobs": body.top_logprobs}
        else:
            common["truncate"] = body.truncate or None
            if body.logprobs:
                common["logprobs"] = body.top_logprobs
            elif body.top_logprobs:
                self._ignored.append("top_logprobs")
        parsed = parse(kind, common | source | _sampling(body), self._ignored)
        self.parsed = parsed.overriding(num_ctx=body.options.get("num_ctx") is not None)
        self._amend(context_tokens=tokens, shift=body.shift)
        counts = body.options.get("frequency_penalty") or body.options.get("presence_penalty")
        if counts and body.options.get("repeat_last_n") is None:
            self._amend(penalty_window=REPEAT_LAST_N)

    def _amend(self, **fields: Any) -> None:
        self.parsed = self.parsed.amended(**fields)

    def change_model(self, model: str) -> None:
        """As in Ollama, replies keep the name that was asked for."""

    def take(self, piece: AnswerEvent) -> bytes:
        if not (self.parsed.stream and isinstance(piece, TextDelta)):
            self._pieces.append(piece)
        match piece:
            case Admitted():
                self._load_ns = time.monotonic_ns() - self._began_ns
            case TextDelta(text=text, logprobs=logprobs) if text or logprobs:
                return json_line(self._chunk(text) | _logprobs([piece]))
            case Reasoning(text=text) if text:
                return json_line(self._chunk("", thinking=text))
            case Done():
                self._end = _end(piece, self._load_ns, time.monotonic_ns() - self._began_ns)
                calls = _calls(self._pieces)
                called = json_line(self._chunk("", tool_calls=calls)) if calls else b""
                return called + json_line(self._chunk("") | self._end)
        return b""

    def whole(self) -> dict[str, Any]:
        text = "".join(piece.text for piece in self._pieces if isinstance(piece, TextDelta))
        thought = "".join(piece.text for piece in self._pieces if isinstance(piece, Reasoning))
        more = {"thinking": thought, "tool_calls": _calls(self._pieces)}
        chunk = self._chunk(text, **{key: value for key, value in more.items() if value})
        return chunk | _logprobs(self._pieces) | self._end

    def alive(self) -> bytes:
        return json_line(self._chunk(""))

    def broken(self, exc: CoeldError) -> bytes:
        return bytes(as_ollama(failure(exc)).body) + b"\n"

    def _chunk(self, text: str, **more: Any) -> dict[str, Any]:
        message = {"role": "assistant", "content": text, **more}
        return {**self._frame, "message": message, "done": False}


class OllamaChat(Ollama):
    """Answers one request to /api/chat."""

    def __init__(self, body: bytes) -> None:
        params = self._read(body, OllamaChatBody)
        messages = [*_messages(params.messages)]
        source: dict[str, Any] = {"tools": params.tools, "documents": params.documents}
        if messages and not params.format:  # a format describes a whole answer
            source["continue_final_message"] = messages[-1].get("role") == "assistant"
        self._parse(params, "chat", source | {"messages": messages})


class OllamaGenerate(Ollama):
    """Answers one request to /api/generate."""

    def __init__(self, body: bytes) -> None:
        params = self._read(body, GenerateBody)
        if params.template:
            raise BadRequest("template is not supported here: use raw or /api/chat.", "template")
        if params.raw or params.suffix:
            for name in ("context", "system", "images"):
                if getattr(params, name):
                    other = "raw" if params.raw else "suffix"
                    text = f"{name} cannot be combined with {other}: leave one out."
                    raise BadRequest(text, name)
            if params.raw and params.suffix:
                self._ignored.append("raw")
            self._parse(params, "text", {"prompt": params.prompt, "suffix": params.suffix})
            return
        first = [{"role": "system", "content": params.system}] if params.system else []
        question = {"role": "user", "content": params.prompt, "images": params.images}
        messages = [*first, _message(question)] if params.prompt or params.images else []
        self._parse(params, "chat", {"messages": messages})
        self._amend(context=tuple(params.context))

    def _chunk(self, text: str, **more: Any) -> dict[str, Any]:
        return {**self._frame, "response": text, **more, "done": False}


def _messages(turns: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Messages with the role `thinking` (Continue sends them) become the reasoning of the
    assistant message that follows."""
    thoughts: list[str] = []
    for message in map(_message, turns):
        role = message.get("role")
        if role == "thinking" and isinstance(message["content"], str):
            thoughts.append(message["content"])
            continue
        thought, thoughts = paragraphs(thoughts), []
        yield {"reasoning": thought} | message if thought and role == "assistant" else message


def _message(turn: dict[str, Any]) -> dict[str, Any]:
    """Convert a message to OpenAI's form."""
    message = {RENAMED.get(name, name): value for name, value in turn.items() if value is not None}
    content = message.setdefault("content", "")  # Ollama's Python client omits empty content
    if isinstance(role := message.get("role"), str):
        message["role"] = role.lower()
        if role.lower() not in ROLES and isinstance(content, str):  # Ollama accepts any role
            message |= {"role": "user", "content": f"{role}: {content}"}
    if images := message.pop("images", None):
        if not isinstance(images, list) or not all(isinstance(one, str) for one in images):
            raise BadRequest("images must be a list of base64 strings.", "images")
        images = images[: ATTACHMENTS_MAX + 1]  # one too many is enough for the refusal
        parts = [{"type": "image_url", "image_url": one} for one in images]
        message["content"] = [*parts, {"type": "text", "text": message["content"]}]
    return message


def _sampling(body: OllamaBody) -> dict[str, Any]:
    """Translate the options that affect the answer. The others say how Ollama should run."""
    found: dict[str, Any] = {"x_coeld": body.x_coeld, "think": body.think, "temperature_last": True}
    found |= shared(body.options)
    if body.cache_salt:
        found["cache_salt"] = body.cache_salt
    most = body.options.get("num_predict")
    found["max_tokens"] = most if most not in (0, -2) else -1
    if body.format:
        schema = {"name": "answer", "schema": body.format}
        named = {"type": "json_schema", "json_schema": schema}
        found["response_format"] = {"type": "json_object"} if body.format == "json" else named
    return found


def _logprobs(pieces: list[AnswerEvent]) -> dict[str, Any]:
    found = [
        logprob_json(one) for text in pieces if isinstance(text, TextDelta) for one in text.logprobs
    ]
    return {"logprobs": found} if found else {}


def _calls(pieces: list[AnswerEvent]) -> list[dict[str, Any]]:
    """Return the tool calls that are complete."""
    found = []
    for begun in (one for one in pieces if isinstance(one, CallBegun)):
        parts = (s.text for s in pieces if isinstance(s, Arguments) and s.index == begun.index)
        try:
            arguments = loads("".join(parts) or "{}")
        except ValueError:
            continue  # cut off by max_tokens
        function = {"index": begun.index, "name": begun.name, "arguments": arguments}
        found.append({"id": begun.call_id, "function": function})
    return found


def _end(done: Done, load_ns: int, total_ns: int) -> dict[str, Any]:
    """`load_ns` is the time until the model was open and had taken the request."""
    return {
        "done": True,
        "done_reason": "length" if done.finish_reason == "length" else "stop",
        "total_duration": total_ns,
        "load_duration": load_ns,
        "prompt_eval_count": done.prompt_tokens,
        "prompt_eval_cached_count": done.cached_tokens,
        "prompt_eval_duration": int(done.prefill_s * 1e9),
        "eval_count": done.completion_tokens,
        "eval_duration": int(done.decode_s * 1e9),
        "x_coeld": omissions(done),
        **({"context": done.context} if done.context else {}),
    }
