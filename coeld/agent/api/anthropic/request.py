"""Translates requests of Anthropic's Messages API into chat requests. Pure."""

from collections.abc import Iterator, Sequence
from functools import reduce
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from coeld.agent.api.anthropic.context_edits import Edit, edited
from coeld.agent.api.openai import request as openai
from coeld.agent.api.openai.budgets import without_nested_budgets
from coeld.agent.api.openai.forms import ToolName
from coeld.agent.api.openai.ignored import undeclared
from coeld.agent.api.openai.messages import paragraphs
from coeld.agent.api.openai.nulls import Schema
from coeld.agent.api.openai.request import json_object, typed
from coeld.errors import BadRequest
from coeld.wire.requests import Effort

BILLING_PREFIX: Final = "x-anthropic-billing-header:"
"""Claude Code's first system block begins with this. It varies, so it would defeat the prefix
cache."""
EFFORT_BY_BUDGET: Final[dict[int, Effort]] = {2048: "low", 16384: "medium"}
"""Each effort applies up to that many `budget_tokens`; above, it is "high"."""
SHARED_FIELDS: Final = ("model", "stream", "max_tokens")
"""These fields, besides those of all protocols, mean the same in a chat request."""
UNSUPPORTED: Final = ("container", "mcp_servers")
HOSTED_BLOCKS: Final = (
    "server_tool_use", "mcp_tool_use", "mcp_tool_result", "mcp_tool_listing",
    "web_search_tool_result", "web_fetch_tool_result", "tool_search_tool_result",
    "code_execution_tool_result", "bash_code_execution_tool_result", "advisor_tool_result",
    "text_editor_code_execution_tool_result", "container_upload", "fallback",
)  # fmt: skip
"""Anthropic's servers add these to a conversation that began there."""


class AnthropicTool(Struct):
    name: ToolName
    type: str | None = None
    description: str | None = None
    input_schema: Schema | None = None
    strict: bool | None = None
    defer_loading: bool | None = None
    """The tool is hidden from the model until the conversation refers to it."""


class TextBlock(Struct, tag="text"):
    text: str


class BlockSource(Struct):
    type: str
    data: str = ""
    content: str | list[TextBlock] = ""


class Image(Struct, tag="image"):
    source: BlockSource


class DocumentBlock(Struct, tag="document"):
    source: BlockSource
    title: str | None = None
    context: str | None = None


class SearchResult(Struct, tag="search_result"):
    source: str
    title: str
    content: list[TextBlock]


class ThinkingBlock(Struct, tag="thinking"):
    thinking: str


class RedactedThinking(Struct, tag="redacted_thinking"):
    pass


class ToolUse(Struct, tag="tool_use"):
    id: str
    name: ToolName
    input: dict[str, Any]


class ToolReference(Struct, tag="tool_reference"):
    tool_name: str


Content = TextBlock | Image | DocumentBlock | SearchResult | ToolReference


class ToolResult(Struct, tag="tool_result"):
    tool_use_id: str
    content: str | list[Content] | None = None
    is_error: bool | None = None


class ChangedTool(Struct):
    name: str = ""
    definition: AnthropicTool | None = None


class ToolAddition(Struct, tag="tool_addition"):
    tool: ChangedTool


class ToolRemoval(Struct, tag="tool_removal"):
    tool: ChangedTool


class Hosted(Struct, tag="hosted"):
    """Stands for any of HOSTED_BLOCKS."""

    name: str


class Compaction(Struct, tag="compaction"):
    content: str | None = None
    """Summarizes the turns before it."""


Block = (
    Content
    | ThinkingBlock
    | RedactedThinking
    | ToolUse
    | ToolResult
    | ToolAddition
    | ToolRemoval
    | Hosted
    | Compaction
)


class AnthropicMessage(Struct):
    role: Literal["user", "assistant", "system"]
    content: str | list[Block]


class ToolChoice(Struct, frozen=True):
    type: Literal["auto", "any", "tool", "none"] = "auto"
    name: str | None = None
    disable_parallel_tool_use: bool | None = None


class ThinkingConfig(Struct, frozen=True):
    type: Literal["enabled", "adaptive", "between_tools", "disabled"] = "disabled"
    budget_tokens: float | None = None


class AnthropicOutputFormat(Struct):
    type: Literal["json_schema"]
    schema: Schema


class OutputConfig(Struct, frozen=True):
    effort: Effort | None = None
    format: AnthropicOutputFormat | None = None


class MessagesBody(Struct, kw_only=True):
    """Holds the fields that need translating."""

    messages: Annotated[list[AnthropicMessage], Meta(min_length=1)]
    system: str | list[TextBlock] = ""
    stop_sequences: Annotated[list[openai.Stop], Meta(max_length=openai.STOPS_MAX)] = []
    tools: list[AnthropicTool] = []
    tool_choice: ToolChoice = ToolChoice()
    thinking: ThinkingConfig = ThinkingConfig()
    output_config: OutputConfig = OutputConfig()
    output_format: AnthropicOutputFormat | None = None
    """This is the beta name of `output_config.format`."""
    context_management: dict[str, list[Edit]] = {}


def parse(raw: bytes) -> openai.ParsedBody:
    """Parse a body of /v1/messages or /v1/messages/count_tokens. Raises BadRequest."""
    fields = json_object(raw)
    for name in UNSUPPORTED:
        if fields.get(name):
            raise BadRequest(f"{name} is not supported here: leave it out.", name)
    _tag_hosted_blocks(fields.get("messages"))
    shared = openai.shared(fields) | {name: fields.get(name) for name in SHARED_FIELDS}
    body = typed(fields, MessagesBody)
    ignored = [*undeclared(without_nested_budgets(fields), body, {*openai.SHARED, *SHARED_FIELDS})]
    if body.output_config.effort not in (None, _effort(body)):
        ignored.append("output_config.effort")
    asked = openai.parse("chat", shared | _chat_fields(body), ignored)
    edits = body.context_management.get("edits", ())
    is_named = body.thinking.type != "disabled" and body.output_config.effort is not None
    asked = asked.amended(effort=_effort(body), effort_is_named=is_named)
    asks = (reduce(edited, edits, ask) for ask in asked.asks)
    return asked._replace(asks=tuple(asks)).overriding(
        system=fields.get("system") in ("", []),
        stop=fields.get("stop_sequences") is not None,
        think=fields.get("thinking") is not None,
    )


def _tag_hosted_blocks(messages: Any) -> None:
    """Give them all the type of `Hosted`, in place."""
    for turn in messages if isinstance(messages, list) else ():
        blocks = turn.get("content") if isinstance(turn, dict) else None
        for block in blocks if isinstance(blocks, list) else ():
            if isinstance(block, dict) and block.get("type") in HOSTED_BLOCKS:
                block.update(type="hosted", name=block.get("name") or block["type"])


def _chat_fields(body: MessagesBody) -> dict[str, Any]:
    choice, output = body.tool_choice, body.output_config.format or body.output_format
    messages = [*_messages(body)]
    budget = body.thinking.budget_tokens and round(
        min(max(body.thinking.budget_tokens, -1), 1 << 24)
    )
    prefilled = bool(messages) and messages[-1]["role"] == body.messages[-1].role == "assistant"
    return {
        "messages": messages,
        "continue_final_message": prefilled,
        **({"stop": body.stop_sequences} if body.stop_sequences else {}),
        "tools": [*map(_function, _available_tools(body))],
        "tool_choice": {"name": choice.name} if choice.type == "tool" else choice.type,
        "parallel_tool_calls": False if choice.disable_parallel_tool_use else None,
        "json_schema": output.schema if output else None,
        "thinking": {"budget_tokens": None if body.thinking.type == "disabled" else budget},
    }


def _effort(body: MessagesBody) -> Effort:
    if body.thinking.type == "disabled":
        return "none"
    if (budget := body.thinking.budget_tokens) is None:
        return body.output_config.effort or "medium"
    return next((effort for most, effort in EFFORT_BY_BUDGET.items() if budget <= most), "high")


def _available_tools(body: MessagesBody) -> list[AnthropicTool]:
    """Return the tools on offer after all additions and removals in the conversation."""
    tools = body.tools
    hidden = {tool.name for tool in tools if tool.defer_loading}
    for block in _all_blocks(body):
        match block:
            case ToolAddition(ChangedTool(definition=AnthropicTool() as added)):
                tools = [*(tool for tool in tools if tool.name != added.name), added]
                hidden.discard(added.name)
            case ToolAddition(ChangedTool(name)) | ToolReference(name):
                hidden.discard(name)
            case ToolRemoval(ChangedTool(name)):
                hidden.add(name)
    return [tool for tool in tools if tool.name not in hidden or tool.name == body.tool_choice.name]


def _all_blocks(body: MessagesBody) -> Iterator[Block]:
    for turn in body.messages:
        for block in _blocks(turn.content):
            yield from _blocks(block.content) if isinstance(block, ToolResult) else (block,)


def _function(tool: AnthropicTool) -> dict[str, Any]:
    if tool.type not in (None, "custom"):
        raise BadRequest(
            f"tools: {tool.type!r} is one of Anthropic's built-in tools, which are not available "
            "here. Leave it out, or define it with an input_schema.",
            "tools",
        )
    function = {"name": tool.name, "description": tool.description, "strict": tool.strict}
    return {"type": "function", "function": function | {"parameters": tool.input_schema}}


def _messages(body: MessagesBody) -> Iterator[dict[str, Any]]:
    blocks = [TextBlock(body.system)] if isinstance(body.system, str) else body.system
    if system := _parts([*map(_without_billing, blocks)]):
        yield {"role": "system", "content": system}
    for turn in body.messages:
        yield from _turn(turn.role, _blocks(turn.content))


def _without_billing(block: TextBlock) -> TextBlock:
    return (
        TextBlock(block.text.partition("\n")[2]) if block.text.startswith(BILLING_PREFIX) else block
    )


def _turn(role: str, blocks: Sequence[Block]) -> Iterator[dict[str, Any]]:
    """Each tool result becomes a message of its own, ahead of the rest of the turn."""
    results = [_result(block) for block in blocks if isinstance(block, ToolResult)]
    yield from results
    if hosted := dict.fromkeys(block.name for block in blocks if isinstance(block, Hosted)):
        yield {"role": "system", "content": openai.HOSTED_OMITTED % ", ".join(hosted)}
    calls = [_call(block) for block in blocks if isinstance(block, ToolUse)]
    thought = paragraphs(block.thinking for block in blocks if isinstance(block, ThinkingBlock))
    parts = _parts(blocks)
    if parts or calls or thought or (role == "user" and not results):
        yield {"role": role, "content": parts, "reasoning_content": thought, "tool_calls": calls}


def _call(block: ToolUse) -> dict[str, Any]:
    return {"id": block.id, "function": {"name": block.name, "arguments": block.input}}


def _result(block: ToolResult) -> dict[str, Any]:
    parts = _parts(block.content)
    if block.is_error:
        first = parts.pop(0)["text"] if parts and "text" in parts[0] else ""
        parts = _text_parts(f"Error: {first}") + parts
    return {"role": "tool", "tool_call_id": block.tool_use_id, "content": parts}


def _blocks(content: str | Sequence[Block] | None) -> Sequence[Block]:
    return [TextBlock(content)] if isinstance(content, str) else content or ()


def _parts(content: str | Sequence[Block] | None) -> list[dict[str, str]]:
    return [part for block in _blocks(content) for part in _block_parts(block)]


def _block_parts(block: Block) -> list[dict[str, str]]:
    match block:
        case TextBlock(text) | Compaction(text):
            return _text_parts(text)
        case Image(source):
            return [{"type": "image_url", "image_url": source.data}]
        case DocumentBlock(source, title, context) if source.type in ("text", "content"):
            return _text_parts(title, context, source.data) + _parts(source.content)
        case DocumentBlock():
            return [{"type": "file"}]
        case SearchResult(address, title, content):
            return _text_parts(f"{title} ({address})") + _parts(content)
        case ToolReference(name):
            return _text_parts(f"The tool {name} is now available.")
    return []


def _text_parts(*texts: str | None) -> list[dict[str, str]]:
    return [{"type": "text", "text": text} for text in texts if text]
