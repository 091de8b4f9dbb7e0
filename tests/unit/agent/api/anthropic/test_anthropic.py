"""Requests of Anthropic's Messages API, as the engine receives them."""

from typing import Any

import pytest

from coeld.errors import BadRequest
from coeld.wire.images import OMITTED
from coeld.wire.requests import Call, GenerationRequest, Message, Reasoning
from tests.harness.anthropic_messages import HELLO, begun

TOOLS = [{"name": name, "input_schema": {"type": "object"}} for name in "fg"]
IMAGE = {"type": "image", "source": {"type": "base64", "data": ""}}


def ask(**fields: Any) -> GenerationRequest:
    return begun(**fields).parsed.asks[0]


def text(value: str) -> dict[str, Any]:
    return {"type": "text", "text": value, "cache_control": {"type": "ephemeral"}}


def turn(role: str, *blocks: Any) -> dict[str, Any]:
    return {"role": role, "content": blocks}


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
        Message(role="tool", content=f"2\n\n{OMITTED}", call_id="c1", name="f"),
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
        (None, ("fg", "auto", None)),
        ({"type": "auto", "disable_parallel_tool_use": True}, ("fg", "auto", False)),
        ({"type": "any"}, ("fg", "required", None)),
        ({"type": "tool", "name": "g"}, ("g", "required", False)),
        ({"type": "none"}, ("fg", "none", None)),
    ],
)
def test_tool_choice_is_translated(choice: Any, expected: tuple[str, str, bool | None]) -> None:
    found = ask(tools=TOOLS, tool_choice=choice)
    assert len(found.tools) == len(TOOLS)
    names = "".join(found.allowed_tools or (tool.name for tool in found.tools))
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
        ({"messages": [turn("user", text("x"), IMAGE)]}, "messages"),
        ({"messages": [turn("user", IMAGE | {"type": "document"})]}, "messages"),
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


def test_an_earlier_web_search_becomes_a_note() -> None:
    search = {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}}
    found = {"type": "web_search_tool_result", "tool_use_id": "s", "content": []}
    summary = {"type": "compaction", "content": "So far."}
    messages = [HELLO, turn("assistant", summary, search, found, text("Yes.")), HELLO]
    _, note, answer, _ = ask(messages=messages).messages
    assert (note.role, "web_search" in note.content) == ("system", True)
    assert answer == Message(role="assistant", content="So far.\n\nYes.")


def with_edit(**edit: Any) -> GenerationRequest:
    """Two turns with thinking, the first of which calls a tool."""
    first, second, third = ({"type": "thinking", "thinking": each} for each in "abc")
    use = {"type": "tool_use", "id": "c1", "name": "f", "input": {}}
    messages = [HELLO, turn("assistant", first, use)]
    messages += [turn("user", {"type": "tool_result", "tool_use_id": "c1"})]
    messages += [turn("assistant", second), HELLO, turn("assistant", third), HELLO]
    return ask(messages=messages, context_management={"edits": [edit]})


@pytest.mark.parametrize(
    ("keep", "kept"),
    [
        ({}, "c"),
        ({"keep": {"type": "thinking_turns", "value": 2}}, "abc"),
        ({"keep": "all"}, "abc"),
        ({"keep": {"type": "all"}}, "abc"),
    ],
)
def test_thinking_is_cleared_as_asked(keep: dict[str, Any], kept: str) -> None:
    messages = with_edit(type="clear_thinking_20251015", **keep).messages
    assert "".join(one.reasoning for one in messages) == kept


def test_other_context_edits_are_accepted_until_their_trigger() -> None:
    clear = "clear_tool_uses_20250919"
    assert with_edit(type=clear).context_tokens == 100_000
    assert with_edit(type=clear, trigger={"type": "tool_uses", "value": 1}).context_tokens == 0
    with pytest.raises(BadRequest, match="its trigger is reached"):
        with_edit(type=clear, trigger={"type": "tool_uses", "value": 0})
