"""Tools and forms, by all the names that clients have for them."""

import json
from typing import Any

import pytest

from coeld.agent.api.openai.request import parse
from coeld.errors import BadRequest
from coeld.wire.requests import Call, GenerationRequest, Message, OutputFormat, Tool

HELLO = [{"role": "user", "content": "hello"}]
SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
F = {"name": "f", "description": "does f", "parameters": SCHEMA, "strict": True}
TOOLS = [{"type": "function", "function": F}, {"type": "function", "function": {"name": "g"}}]
BOTH = (
    Tool(name="f", description="does f", parameters=SCHEMA, strict=True),
    Tool(name="g"),
)


def ask(**fields: Any) -> GenerationRequest:
    return parse("chat", json.dumps({"messages": HELLO} | fields).encode()).asks[0]


def named(name: str) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name}}


@pytest.mark.parametrize(
    ("fields", "tools", "choice", "parallel"),
    [
        ({"tools": []}, (), "auto", None),
        ({"tools": TOOLS}, BOTH, "auto", None),
        ({"tools": TOOLS, "parallel_tool_calls": False}, BOTH, "auto", False),
        ({"tools": TOOLS, "tool_choice": "none"}, BOTH, "none", None),
        ({"tools": TOOLS, "tool_choice": "required"}, BOTH, "required", None),
        (
            {"tools": TOOLS, "tool_choice": "required", "parallel_tool_calls": True},
            *(BOTH, "required", True),
        ),
        ({"tools": TOOLS, "tool_choice": named("g")}, BOTH[1:], "required", False),
        (
            {
                "tools": TOOLS,
                "tool_choice": {
                    "type": "allowed_tools",
                    "allowed_tools": {"mode": "auto", "tools": [named("f")]},
                },
            },
            *(BOTH[:1], "auto", None),
        ),
        ({"functions": [F, {"name": "g"}]}, BOTH, "auto", False),
        (
            {"functions": [F, {"name": "g"}], "function_call": {"name": "f"}},
            *(BOTH[:1], "required", False),
        ),
    ],
)
def test_tools_and_which_may_be_called(
    fields: dict[str, Any], tools: tuple[Tool, ...], choice: str, parallel: bool | None
) -> None:
    found = ask(**fields)
    assert found.tools == (BOTH if tools else ())
    allowed = tuple(t for t in found.tools if t.name in (found.allowed_tools or [t.name]))
    assert (allowed, found.tool_choice, found.parallel_calls) == (tools, choice, parallel)


@pytest.mark.parametrize(
    ("fields", "kind", "value"),
    [
        ({"response_format": {"type": "json_object"}}, "json_schema", {}),
        ({"response_format": {"type": "json_object", "schema": SCHEMA}}, "json_schema", SCHEMA),
        (
            {"response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}},
            *("json_schema", SCHEMA),
        ),
        ({"json_schema": SCHEMA}, "json_schema", SCHEMA),
        ({"guided_json": json.dumps(SCHEMA)}, "json_schema", SCHEMA),
        ({"structured_outputs": {"json": SCHEMA}}, "json_schema", SCHEMA),
        ({"structured_outputs": {"json_object": True}}, "json_schema", {}),
        ({"guided_regex": "a+"}, "regex", "a+"),
        ({"regex": "a+"}, "regex", "a+"),
        ({"structured_outputs": {"regex": "a+"}}, "regex", "a+"),
        ({"grammar": 'root ::= "a"'}, "grammar", 'root ::= "a"'),
        ({"guided_grammar": 'root ::= "a"'}, "grammar", 'root ::= "a"'),
        ({"guided_choice": ["yes", 'n"o']}, "grammar", 'start: "yes" | "n\\"o"'),
    ],
)
def test_a_form_has_the_names_of_several_servers(
    fields: dict[str, Any], kind: str, value: Any
) -> None:
    assert ask(**fields).form == OutputFormat(kind=kind, value=value)
    text = parse("text", json.dumps({"prompt": "x"} | fields).encode())
    assert text.asks[0].form == ask(**fields).form
    assert ask(response_format={"type": "text"}).form is None


def test_thinking_is_passed_on() -> None:
    found = ask(reasoning_effort="high", chat_template_kwargs={"enable_thinking": False})
    assert (found.effort, found.template) == ("high", {"enable_thinking": False})


CALL = {"id": "c1", "type": "function", "function": {"name": "f", "arguments": '{"a": 1}'}}
SAID = {"role": "assistant", "content": None, "tool_calls": [CALL]}


def test_calls_and_results_are_part_of_the_history() -> None:
    second = {"id": "c2", "type": "function", "function": {"name": "g", "arguments": "{oops"}}
    history = [
        *HELLO,
        {**SAID, "tool_calls": [CALL, second], "reasoning_content": "hm"},
        {"role": "tool", "tool_call_id": "c2", "content": [{"type": "text", "text": "2"}]},
        {"role": "tool", "tool_call_id": "c1", "content": "1"},
        {"role": "assistant", "function_call": {"name": "f", "arguments": {"a": 2}}},
        {"role": "function", "name": "f", "content": "3"},
    ]
    calls = (
        Call(id="c1", name="f", arguments={"a": 1}),
        Call(id="c2", name="g", arguments="{oops"),
    )
    assert ask(messages=history).messages == (
        Message(role="user", content="hello"),
        Message(role="assistant", content="", reasoning="hm", calls=calls),
        Message(role="tool", content="1", call_id="c1", name="f"),
        Message(role="tool", content="2", call_id="c2", name="g"),
        Message(
            role="assistant",
            content="",
            calls=(Call(id="call_4_0", name="f", arguments={"a": 2}),),
        ),
        Message(role="tool", content="3", call_id="call_4_0", name="f"),
    )


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"tools": [TOOLS[0], TOOLS[0]]}, "tools[1].function.name"),
        ({"functions": [F, F]}, "functions[1].name"),
        ({"tools": [{"type": "web_search"}]}, "tools[0].type"),
        ({"tools": [{"type": "function"}]}, "tools[0].function"),
        ({"tools": [named("no spaces")]}, "tools[0].function.name"),
        ({"tools": [{"type": "function", "function": {**F, "parameters": 5}}]},
         "tools[0].function.parameters"),
        ({"tools": TOOLS, "tool_choice": named("h")}, "tool_choice"),
        ({"tools": TOOLS, "tool_choice": "perhaps"}, "tool_choice"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"response_format": {"type": "xml"}}, "response_format.type"),
        ({"response_format": {"type": "json_schema"}}, "response_format.json_schema"),
        ({"guided_json": "{"}, "guided_json"),
        ({"reasoning_effort": "some"}, "reasoning_effort"),
        ({"messages": [{"role": "assistant", "tool_calls": [{"id": "1"}]}]},
         "messages[0].tool_calls[0].function"),
    ],
)  # fmt: skip
def test_what_cannot_be_meant_is_refused_by_the_name_of_the_field(
    fields: dict[str, Any], param: str
) -> None:
    with pytest.raises(BadRequest) as caught:
        ask(**fields)
    assert caught.value.param == param


def test_a_thousand_tools_are_read_quickly() -> None:
    assert len(ask(tools=[named(f"f{number}") for number in range(1000)]).tools) == 1000


def test_a_tool_result_is_kept_when_its_call_was_trimmed_from_the_history() -> None:
    result = {"role": "tool", "tool_call_id": "gone", "content": "1"}
    for before in ([], [*HELLO, SAID]):
        *_, last = ask(messages=[*before, result]).messages
        assert last == Message(role="tool", content="1", call_id="gone")


@pytest.mark.parametrize(
    ("fields", "effort"),
    [
        ({"reasoning": {"effort": "low"}}, "low"),
        ({"reasoning": {"enabled": False}}, "none"),
        ({"thinking": {"type": "disabled"}}, "none"),
        ({"enable_thinking": False}, "none"),
        ({"think": True}, "medium"),
        ({"reasoning_effort": "off"}, "none"),
        ({"reasoning": {}}, None),
    ],
)
def test_thinking_has_the_names_of_several_servers(fields: Any, effort: str | None) -> None:
    assert ask(**fields).effort == effort


def test_no_form_or_list_of_tools_hides_another() -> None:
    assert ask(response_format={"type": "json_object"}, json_schema=SCHEMA).form.value == SCHEMA
    assert ask(guided_json=SCHEMA, json_schema=SCHEMA).form.value == SCHEMA
    with pytest.raises(BadRequest, match="several schemas or grammars"):
        ask(json_schema=SCHEMA, regex="a+")
    with pytest.raises(BadRequest, match="functions"):
        ask(tools=TOOLS, functions=[F])
