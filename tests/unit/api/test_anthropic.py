"""Requests of Anthropic's Messages API, and streams as its official client reads them."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import anthropic
import pytest

from coeld.api.anthropic_answer import Messages
from coeld.api.openai import ATTACHMENT_OMITTED
from coeld.asking import Admitted, Arguments, Ask, Call, CallBegun, Done, Message, Reasoning, Text
from coeld.errors import BadRequest, EngineGone
from tests.unit.api.test_responses import COUNTS

HELLO = {"role": "user", "content": "Hello"}
REQUEST = {"model": "tiny", "max_tokens": 9, "messages": [HELLO]}
TOOLS = [{"name": name, "input_schema": {"type": "object"}} for name in "fg"]
IMAGE = {"type": "image", "source": {"type": "base64", "data": ""}}
CALL = (CallBegun(0, "c1", "f"), Arguments(0, '{"a": 1}'))


def begun(**fields: Any) -> Messages:
    exchange = Messages(json.dumps(REQUEST | fields).encode())
    exchange.begin("1", 0.0, "tiny")
    return exchange


def ask(**fields: Any) -> Ask:
    return begun(**fields).asked.asks[0]


def text(value: str) -> dict[str, Any]:
    return {"type": "text", "text": value, "cache_control": {"type": "ephemeral"}}


def turn(role: str, *blocks: Any) -> dict[str, Any]:
    return {"role": role, "content": blocks}


def read_by_client(events: bytes) -> Any:
    """The message that the official client assembles from a stream."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + events)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        with (
            anthropic.Anthropic(base_url=url, api_key="none") as client,
            client.messages.stream(**REQUEST) as stream,
        ):
            return stream.get_final_message()


def test_a_conversation_in_the_style_of_claude_code_is_translated() -> None:
    use = {"type": "tool_use", "id": "c1", "name": "f", "input": {"a": 1}}
    thought = {"type": "thinking", "thinking": "Hm.", "signature": "x"}
    result = {"type": "tool_result", "tool_use_id": "c1", "content": [text("2"), IMAGE]}
    error = {"type": "tool_result", "tool_use_id": "c2", "content": "gone", "is_error": True}
    found = ask(
        system=[text("x-anthropic-billing-header: v=1;"), text("One."), text("Two.")],
        messages=[
            HELLO,
            turn("system", text("It is Monday.")),
            turn("assistant", thought, {"type": "redacted_thinking"}, use, use | {"id": "c2"}),
            turn("user", result, error, text("Go on.")),
        ],
        metadata={"user_id": "x"},
        context_management={"edits": []},
    )
    calls = tuple(Call(id=ident, name="f", arguments={"a": 1}) for ident in ("c1", "c2"))
    assert found.messages == (
        Message(role="system", content="One.\n\nTwo."),
        Message(role="user", content="Hello"),
        Message(role="system", content="It is Monday."),
        Message(role="assistant", content="", reasoning="Hm.", calls=calls),
        Message(role="tool", content=f"2\n\n{ATTACHMENT_OMITTED}", call_id="c1", name="f"),
        Message(role="tool", content="Error: gone", call_id="c2", name="f"),
        Message(role="user", content="Go on."),
    )


def test_text_documents_and_search_results_are_read() -> None:
    document = {"type": "document", "title": "Note", "source": {"type": "text", "data": "A"}}
    hit = {"type": "search_result", "title": "Hit", "source": "wiki", "content": [text("B")]}
    (message,) = ask(messages=[turn("user", document, hit)]).messages
    assert message.content == "Note\n\nA\n\nHit (wiki)\n\nB"


@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        (None, ("fg", "auto", True)),
        ({"type": "auto", "disable_parallel_tool_use": True}, ("fg", "auto", False)),
        ({"type": "any"}, ("fg", "required", False)),
        ({"type": "tool", "name": "g"}, ("g", "required", False)),
        ({"type": "none"}, ("fg", "none", False)),
    ],
)
def test_tool_choice_is_translated(choice: Any, expected: tuple[str, str, bool]) -> None:
    found = ask(tools=TOOLS, tool_choice=choice)
    names = "".join(tool.name for tool in found.tools)
    assert (names, found.tool_choice, found.parallel_calls) == expected


@pytest.mark.parametrize(
    ("block", "names"),
    [
        (text("x"), "f"),
        (
            {
                "type": "tool_result",
                "tool_use_id": "c",
                "content": [{"type": "tool_reference", "tool_name": "g"}],
            },
            "fg",
        ),
        ({"type": "tool_addition", "tool": {"name": "g"}}, "fg"),
        ({"type": "tool_addition", "tool": {"definition": {"name": "h"}}}, "fh"),
        ({"type": "tool_removal", "tool": {"name": "f"}}, ""),
    ],
)
def test_the_conversation_loads_and_removes_tools(block: Any, names: str) -> None:
    tools = [TOOLS[0], TOOLS[1] | {"defer_loading": True}]
    found = ask(tools=tools, messages=[turn("user", block)])
    assert "".join(tool.name for tool in found.tools) == names


def test_thinking_is_off_unless_requested() -> None:
    assert ask(output_config={"effort": "high"}).effort == "none"
    assert ask(thinking={"type": "adaptive"}, output_config={"effort": "high"}).effort == "high"
    assert ask(thinking={"type": "enabled", "budget_tokens": 1024}).effort == "low"
    assert begun().take(Reasoning("Hm.")) == b""


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"messages": []}, "messages"),
        ({"messages": [turn("user", text("x"), IMAGE)]}, "messages[0].content[1]"),
        ({"messages": [turn("user", IMAGE | {"type": "document"})]}, "messages[0].content[0]"),
        ({"messages": [turn("user", {"type": "text"})]}, "messages[0].content[0].text"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"stop_sequences": [1]}, "stop_sequences[0]"),
        ({"tools": [{"type": "web_search_20250305", "name": "web_search"}]}, "tools"),
        ({"tools": TOOLS, "tool_choice": {"type": "tool", "name": "h"}}, "tool_choice"),
        ({"mcp_servers": [{}]}, "mcp_servers"),
    ],
)
def test_a_refusal_names_the_field(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(BadRequest) as caught:
        begun(**fields)
    assert caught.value.param == param
    assert str(caught.value).startswith(param)


@pytest.mark.parametrize(
    ("finish", "reason"), [("tool_calls", "tool_use"), ("length", "max_tokens")]
)
def test_the_client_assembles_the_whole_message_from_the_stream(finish: Any, reason: str) -> None:
    exchange = begun(thinking={"type": "adaptive"})
    output = (Reasoning("H"), Reasoning("m."), Text("Wa"), Text("it."), *CALL)
    said = (Admitted(12), *output, Done(finish_reason=finish, **COUNTS))
    events = exchange.alive().join(map(exchange.take, said)) + exchange.end()
    assert events.count(b"event: content_block_stop") == 3
    whole = anthropic.types.Message.model_validate(exchange.whole())
    for message in (whole, read_by_client(events)):
        thought, spoken, call = message.content
        assert (thought.thinking, thought.signature, spoken.text) == ("Hm.", "unsigned", "Wait.")
        assert (call.id, call.name, call.input, message.stop_reason) == (
            "c1",
            "f",
            {"a": 1},
            reason,
        )
        usage = message.usage
        assert (usage.input_tokens, usage.cache_read_input_tokens, usage.output_tokens) == (8, 4, 3)


def test_a_broken_stream_raises_in_the_client() -> None:
    exchange = begun()
    events = exchange.take(Admitted(1)) + exchange.take(Text("x"))
    with pytest.raises(anthropic.APIStatusError, match="It died"):
        read_by_client(events + exchange.broken(EngineGone("It died.")))
