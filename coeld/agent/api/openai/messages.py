"""Converts chat messages into the engine's conversation, for every protocol. Pure.

The other protocols only rename their fields and parts. Parts are joined, attachments are taken out
and tool results are ordered here, so that one conversation gives one prompt.
"""

from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Any, Final, Literal

from msgspec import Struct

from coeld.agent.api.openai.attachments import Attachments, Conversation
from coeld.agent.api.openai.forms import ToolName
from coeld.agent.api.openai.tool_results import in_call_order
from coeld.errors import BadRequest
from coeld.wire.requests import Call, Message

ASSISTANT_FIELDS: Final = ("tool_calls", "function_call", "reasoning_content", "reasoning")

Loads = Callable[[str], Any]


class ImageUrl(Struct):
    url: str = ""
    detail: Any = None
    """Only "low" has an effect. The other values ask for what is the default."""


class ContentPart(Struct):
    """Holds a piece of a message."""

    type: Literal[
        "text", "input_text", "output_text", "image_url", "input_image",
        "file", "input_file", "input_audio", "audio_url", "video_url",
    ]  # fmt: skip
    text: str | None = None
    image_url: str | ImageUrl | None = None
    detail: Any = None
    """The Responses API has `ImageUrl.detail` here."""

    def __post_init__(self) -> None:
        if self.text is None and self.is_text:
            raise ValueError("Object missing required field `text`")

    @property
    def is_text(self) -> bool:
        return self.type.endswith("text")

    def attach(self, attachments: Attachments) -> str:
        """Add the part's image or file, and return its mark."""
        if "image" not in self.type:
            return attachments.refused(
                "PDF and other files, audio and video are not supported. Send their text (from "
                "pdftotext, or a transcript), or their pages or frames as images."
            )
        given = self.image_url
        image = given if isinstance(given, ImageUrl) else ImageUrl(given or "")
        return attachments.image(image.url, (image.detail or self.detail) == "low")


class Called(Struct):
    """Holds a called function and its arguments, as JSON or as an object."""

    name: ToolName
    arguments: str | dict[str, Any] = ""


class Custom(Struct):
    """Holds a call of a tool that takes free text."""

    name: ToolName
    input: str = ""


class ToolCall(Struct):
    """Holds one call in an assistant's message."""

    function: Called | None = None
    id: str = ""
    custom: Custom | None = None

    def called(self, where: str) -> Called:
        """Raises BadRequest."""
        if self.custom:
            return Called(self.custom.name, {"input": self.custom.input})
        if self.function is None:
            raise BadRequest(f"{where}.function is missing.", f"{where}.function")
        return self.function


class ChatMessage(Struct):
    """Holds one turn of a conversation."""

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: str | list[ContentPart] | None = None
    reasoning_content: str | None = None
    reasoning: Any = None
    """Ollama and vLLM use this name for `reasoning_content`. It is ignored unless it is a
    string."""
    tool_calls: list[ToolCall] | None = None
    function_call: Called | None = None
    tool_call_id: str | None = None
    name: str | None = None

    def unused(self) -> list[str]:
        """Return the fields that have no effect in this role. An assistant's name is not shown,
        because the model would begin its own answers with it."""
        fields = ("name",) if self.role == "assistant" else ASSISTANT_FIELDS
        return [field for field in fields if getattr(self, field)]


def paragraphs(texts: Iterable[str | None]) -> str:
    """Join the parts of a message, or of its reasoning, with blank lines."""
    return "\n\n".join(filter(None, texts))


def conversation(turns: list[ChatMessage], loads: Loads) -> Conversation:
    """Return the messages and their images. `loads` parses the arguments of calls. Raises
    BadRequest, naming the field."""
    if not any(isinstance(turn.content, list) for turn in turns):
        texts = [str(turn.content or "") for turn in turns]
        return Conversation(_messages(turns, texts, loads), {})
    attachments = Attachments()
    texts = [_text(turn, attachments) for turn in turns]
    return attachments.settled(_messages(turns, texts, loads))


def _messages(turns: list[ChatMessage], texts: list[str], loads: Loads) -> tuple[Message, ...]:
    messages = [_message(turn, texts[index], index, loads) for index, turn in enumerate(turns)]
    has_results = any(message.role == "tool" for message in messages)
    return in_call_order(messages) if has_results else tuple(messages)


def _message(turn: ChatMessage, text: str, index: int, loads: Loads) -> Message:
    if turn.role in ("tool", "function"):
        ident, name = turn.tool_call_id or "", turn.name or ""
        return Message(role="tool", content=text, call_id=ident, name=name)
    where = f"messages[{index}]"
    if turn.content is None and turn.role != "assistant":
        raise BadRequest(f"{where}.content is missing.", f"{where}.content")
    given = [ToolCall(turn.function_call)] if turn.function_call else turn.tool_calls or []
    calls = []
    for number, call in enumerate(given):
        called = call.called(f"{where}.tool_calls[{number}]")
        ident = call.id or f"call_{index}_{number}"
        calls.append(
            Call(id=ident, name=called.name, arguments=_arguments(called.arguments, loads))
        )
    reasoning = turn.reasoning_content or turn.reasoning
    return Message(
        role="system" if turn.role == "developer" else turn.role,
        content=f"{turn.name}: {text}" if turn.name and turn.role != "assistant" else text,
        reasoning=reasoning if isinstance(reasoning, str) else "",
        calls=tuple(calls) if turn.role == "assistant" else (),
    )


def _text(turn: ChatMessage, attachments: Attachments) -> str:
    """Join the parts. An image needs no separator: the template surrounds it with tokens."""
    if isinstance(turn.content, str):
        return turn.content
    pieces = []
    for is_text, parts in groupby(turn.content or (), lambda part: part.is_text):
        if is_text:
            pieces.append(paragraphs(part.text for part in parts))
        else:
            pieces += [part.attach(attachments) for part in parts]
    return "".join(pieces)


def _arguments(given: str | dict[str, Any], loads: Loads) -> dict[str, Any] | str:
    if isinstance(given, dict):
        return given
    try:
        value = loads(given or "{}")
    except ValueError:
        return given
    return value if isinstance(value, dict) else given
