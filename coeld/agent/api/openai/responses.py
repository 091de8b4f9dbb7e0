"""Translates requests to OpenAI's /v1/responses into chat requests. Pure."""

import json
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from coeld.agent.api.openai.budgets import without_nested_budgets
from coeld.agent.api.openai.ignored import others, undeclared
from coeld.agent.api.openai.messages import paragraphs
from coeld.agent.api.openai.nulls import Fields, present
from coeld.agent.api.openai.request import (
    HOSTED_OMITTED,
    MESSAGES_MAX,
    SHARED,
    json_object,
    parse,
    shared,
    typed,
)
from coeld.agent.api.openai.responses_answer import ResponseBuilder
from coeld.agent.api.openai.responses_store import Conversations, Excerpt, Json, is_reference
from coeld.agent.api.openai.responses_tools import Tools, qualified
from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest

ITEMS_MAX: Final = 4 * MESSAGES_MAX
UNSUPPORTED: Final = ("background", "conversation", "prompt")
CLIENT_CALLS: Final = {
    "custom_tool_call": "input",
    "local_shell_call": "action",
    "shell_call": "action",
    "computer_call": "action",
    "apply_patch_call": "operation",
    "tool_search_call": "arguments",
}
"""Maps each call that a client runs, other than a function's, to the field with its input."""
HOSTED_ITEMS: Final = (
    *("web_search_call", "file_search_call", "code_interpreter_call", "image_generation_call"),
    *("mcp_call", "mcp_list_tools", "mcp_approval_request", "mcp_approval_response"),
    *("compaction", "program", "program_output"),
)
"""OpenAI's servers add these to a conversation that began there."""
ITEM_FIELDS: Final = frozenset((
    "role", "content", "call_id", "name", "namespace", "output", "tools",
    *CLIENT_CALLS.values(),
))  # fmt: skip
LOGPROBS: Final = "message.output_text.logprobs"

Messages = list[dict[str, Any]]


class ResponsesBody(Struct, kw_only=True):
    """Holds the fields that need translating."""

    model: str | None = None
    input: str | Annotated[list[Fields], Meta(max_length=ITEMS_MAX)]
    instructions: str | None = None
    previous_response_id: str | None = None
    stream: bool = False
    store: bool = True
    tools: list[Fields] = []
    tool_choice: str | Fields = "auto"
    parallel_tool_calls: bool | None = None
    text: Fields = {}
    reasoning: Fields = {}
    max_output_tokens: int | None = None
    include: list[str] = []
    top_logprobs: int = 0
    metadata: Fields = {}
    truncation: Literal["auto", "disabled"] | None = None
    safety_identifier: Any = None
    prompt_cache_key: Any = None
    background: bool = False
    conversation: Any = None
    prompt: Any = None


class ReasoningPart(Struct):
    """Holds a piece of a thought."""

    text: str


class Thought(Struct):
    """Holds an item of the type `reasoning`, as a summary or in full."""

    summary: list[ReasoningPart] = []
    content: list[ReasoningPart] = []


class Responses(ResponseBuilder):
    """Answers one request to /v1/responses."""

    def __init__(
        self, conversations: Conversations, body: bytes | Json, fetched: Excerpt | None = None
    ) -> None:
        """`fetched` has what other members store of the body's `references`."""
        fields = json_object(body) if isinstance(body, bytes) else body
        self._conversations, self._body = conversations, typed(fields, ResponsesBody)
        for name in UNSUPPORTED:
            if getattr(self._body, name):
                raise BadRequest(f"{name} is not supported here: leave it out.", name)
        given = self._body.input
        items = [{"role": "user", "content": given}] if isinstance(given, str) else given
        previous, fetched = self._body.previous_response_id, fetched or Excerpt()
        items, self.recalled_bytes = conversations.resolve(items, fetched)
        self.recalled_bytes += conversations.bytes_before(previous) + fetched.size_bytes
        self._tools = Tools(self._body.tools, items)
        self._messages = [*(fetched.conversation or conversations.before(previous)), *turns(items)]
        chat = shared(fields) | _chat(self._body, self._messages, self._tools)
        ignored = [*_ignored(fields, self._body, items), *self._tools.ignored_fields]
        self.parsed = parse("chat", chat, ignored).overriding(system=self._body.instructions == "")
        self._echoed = _echoed(self._body, self.parsed.asks[0])

    def begin(self, ident: str, now_s: float, model: str) -> None:
        super().begin(ident + self._conversations.device, now_s, model)

    def _store(self) -> bool:
        messages = self._messages + turns(self._response["output"])
        return self._conversations.keep(self._response, messages)


def references(fields: Json) -> tuple[str | None, set[str]]:
    """Return the ids of the response that a body continues, and of the stored items that it names.
    Raises BadRequest."""
    body = typed(fields, ResponsesBody)
    items = [] if isinstance(body.input, str) else body.input
    return body.previous_response_id, {str(one.get("id")) for one in items if is_reference(one)}


def _ignored(
    fields: dict[str, Any], body: ResponsesBody, items: list[dict[str, Any]]
) -> Iterator[str]:
    fields = without_nested_budgets(fields)
    yield from undeclared(fields, body, SHARED)
    yield from others(body.text, ("format", "verbosity"), "text.")
    yield from others(fields.get("reasoning") or {}, ("effort",), "reasoning.")
    if {*body.include} - {LOGPROBS}:
        yield "include"
    for item in items:
        if item.get("type") == "reasoning":
            yield from undeclared(item, typed(item, Thought), path="input[].")
        else:
            yield from others(item, ITEM_FIELDS, "input[].")


def _echoed(body: ResponsesBody, ask: GenerationRequest) -> dict[str, Any]:
    """Return the settings that a response repeats, with all fields that Open Responses requires."""
    names = (
        "instructions", "previous_response_id", "store", "max_output_tokens", "metadata",
        "top_logprobs", "background", "safety_identifier", "prompt_cache_key",
    )  # fmt: skip
    form = body.text.get("format") or {"type": "text"}
    if form["type"] == "json_schema":
        form = (
            {"name": "", "description": None} | present(form) | {"strict": bool(form.get("strict"))}
        )
    choice = body.tool_choice
    if isinstance(choice, dict) and choice.get("type") == "allowed_tools":
        choice = {"mode": "auto"} | choice
    function = dict.fromkeys(("description", "parameters", "strict"))
    return {name: getattr(body, name) for name in names} | {
        "text": body.text | {"format": form},
        "tools": [function | tool if tool["type"] == "function" else tool for tool in body.tools],
        "tool_choice": choice,
        "parallel_tool_calls": body.parallel_tool_calls is not False,
        "reasoning": {"effort": None, "summary": None} | body.reasoning,
        "truncation": body.truncation or "disabled",
        "max_tool_calls": None,
        "service_tier": "default",
        # Admitted replaces these four by the values in effect.
        "temperature": 1.0 if ask.temperature is None else ask.temperature,
        "top_p": 1.0 if ask.top_p is None else ask.top_p,
        "frequency_penalty": ask.frequency_penalty or 0.0,
        "presence_penalty": ask.presence_penalty or 0.0,
    }


def _chat(body: ResponsesBody, messages: Messages, tools: Tools) -> dict[str, Any]:
    """Return the request as /v1/chat/completions takes it."""
    first = [{"role": "system", "content": body.instructions}] if body.instructions else []
    form = body.text.get("format")
    if isinstance(form, dict) and form.get("type") == "json_schema":
        rest = {name: value for name, value in form.items() if name != "type"}
        form = {"type": "json_schema", "json_schema": rest}
    return {
        "model": body.model,
        "messages": first + messages,
        "stream": body.stream,
        "truncate": body.truncation and body.truncation == "auto",
        "tools": tools.functions,
        "tool_choice": tools.choice(body.tool_choice),
        "parallel_tool_calls": body.parallel_tool_calls,
        "response_format": form,
        "reasoning_effort": body.reasoning.get("effort"),
        "max_completion_tokens": body.max_output_tokens,
        "verbosity": body.text.get("verbosity"),
        "logprobs": body.top_logprobs > 0 or LOGPROBS in body.include,
        "top_logprobs": body.top_logprobs,
    }


def turns(items: list[dict[str, Any]]) -> Messages:
    """Convert items to messages. An assistant's consecutive reasoning, text and calls become one.
    Raises BadRequest."""
    found: Messages = []
    for number, item in enumerate(items):
        match item.get("type", "message"):
            case "message":
                _add(
                    found, str(item.get("role")), content=item.get("content"), name=item.get("name")
                )
            case "reasoning":
                parts = typed(item, Thought, f"input[{number}]")
                thought = paragraphs(part.text for part in parts.content or parts.summary)
                _add(found, "assistant", reasoning_content=thought)
            case str(kind) if kind == "function_call" or kind in CLIENT_CALLS:
                _add(found, "assistant", tool_calls=[_call(item, kind)])
            case "function_call_output" | "custom_tool_call_output":
                found.append(_result(item, item.get("output")))
            case str(kind) if kind.endswith("_call_output") or kind == "tool_search_output":
                found.append(_result(item, _other_output(item)))
            case "additional_tools":
                pass  # see Tools
            case kind if kind in HOSTED_ITEMS:
                answering = bool(found) and found[-1]["role"] == "assistant"
                note = {"role": "system", "content": HOSTED_OMITTED % kind}
                found.insert(len(found) - 1 if answering else len(found), note)
            case kind:
                where = f"input[{number}].type"
                raise BadRequest(f"{where}: {kind!r} is not supported here.", where)
    return found


def _call(item: dict[str, Any], kind: str) -> dict[str, Any]:
    """Convert an item to a function call."""
    field = CLIENT_CALLS.get(kind, "arguments")
    arguments = item.get(field)
    if kind in CLIENT_CALLS and not isinstance(arguments, dict):
        arguments = {field: arguments}
    name = qualified(item) if "name" in item or kind == "function_call" else kind[: -len("_call")]
    function = {"name": name, "arguments": arguments}
    return {"id": item.get("call_id") or "", "type": "function", "function": function}


def _result(item: dict[str, Any], content: Any) -> dict[str, Any]:
    return {"role": "tool", "tool_call_id": item.get("call_id"), "content": content}


def _other_output(item: dict[str, Any]) -> str | list[dict[str, Any]]:
    match item.get("output") or item.get("tools") or item.get("status") or "":
        case str(text):
            return text
        case {"type": "computer_screenshot", **screenshot}:
            image = {name: screenshot.get(name) for name in ("image_url", "detail")}
            return [{"type": "input_image", **image}]
        case output:
            return json.dumps(output, ensure_ascii=False)


def _add(found: Messages, role: str, **fields: Any) -> None:
    """Add fields to the assistant's current message, or begin the next message with them."""
    last = found[-1] if found and found[-1]["role"] == role == "assistant" else {}
    if "tool_calls" in fields:
        fields["tool_calls"] = last.get("tool_calls", []) + fields["tool_calls"]
    elif "content" in last:
        last = {}
    elif "reasoning_content" in fields:
        thoughts = last.get("reasoning_content"), fields["reasoning_content"]
        fields["reasoning_content"] = paragraphs(thoughts)
    if last:
        found.pop()
    found.append({"role": role, **last, **fields})
