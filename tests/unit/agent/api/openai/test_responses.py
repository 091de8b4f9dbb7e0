"""Requests as OpenAI's client and its Agents SDK send them, and the events that they expect."""

import json
from typing import Any

import pytest

from coeld.agent.api.openai.responses import Conversations, Responses, turns
from coeld.errors import BadRequest, EngineGone
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    Logprob,
    Message,
    Reasoning,
    TextDelta,
)
from tests.harness.api_answers import COUNTS

DONE = Done(finish_reason="stop", **COUNTS)
HELLO = {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "Hello"}]}


def begun(known: Conversations | None = None, ident: str = "1", **fields: Any) -> Responses:
    exchange = Responses(known or Conversations(), json.dumps(fields).encode())
    exchange.begin(ident, 7.0, "tiny")
    return exchange


def events(exchange: Responses, *said: AnswerEvent) -> list[dict[str, Any]]:
    found = []
    for chunk in b"".join(map(exchange.take, said)).split(b"\n\n")[:-1]:
        name, data = chunk.split(b"\n")
        found.append(json.loads(data.removeprefix(b"data: ")))
        assert name.decode() == f"event: {found[-1]['type']}"
    assert [event["sequence_number"] for event in found] == [*range(len(found))]
    return found


def answered(known: Conversations, ident: str, **fields: Any) -> dict[str, Any]:
    return events(begun(known, ident, **fields), Admitted(1), TextDelta("x"), DONE)[-1]["response"]


def test_a_text_with_instructions_is_asked() -> None:
    body = {"input": "Hello", "instructions": "Be brief.", "max_output_tokens": 5, "temperature": 0}
    (ask,) = begun(**body, store=False, truncation="disabled").parsed.asks
    assert ask.messages == (
        Message(role="system", content="Be brief."),
        Message(role="user", content="Hello"),
    )
    assert (ask.max_tokens, ask.temperature) == (5, 0)


def test_tools_and_forms_arrive() -> None:
    tool = {"type": "function", "name": "add", "parameters": {"type": "object"}, "strict": True}
    form = {"type": "json_schema", "name": "x", "schema": {"type": "object"}, "strict": True}
    (ask,) = begun(
        input="1 + 1?",
        tools=[tool],
        tool_choice={"type": "function", "name": "add"},
        text={"format": form},
        reasoning={"effort": "low"},
    ).parsed.asks
    assert [(one.name, one.strict) for one in ask.tools] == [("add", True)]
    assert (ask.tool_choice, ask.effort) == ("required", "low")
    assert ask.form
    assert ask.form.value == {"type": "object"}


def test_a_streamed_text_has_the_events_of_openai() -> None:
    said = (Admitted(12), TextDelta("Hi"), TextDelta(" you"), DONE)
    found = events(begun(input=[HELLO], stream=True), *said)
    assert [event["type"].removeprefix("response.") for event in found] == [
        "created",
        "in_progress",
        "output_item.added",
        "content_part.added",
        "output_text.delta",
        "output_text.delta",
        "output_text.done",
        "content_part.done",
        "output_item.done",
        "completed",
    ]
    assert found[0]["response"] | {"output": []} == found[0]["response"]
    assert (found[3]["part"]["text"], found[4]["delta"], found[6]["text"]) == ("", "Hi", "Hi you")
    assert len({event["item_id"] for event in found if "item_id" in event}) == 1
    response = found[-1]["response"]
    assert (response["id"], response["status"], response["model"]) == (
        "resp_1",
        "completed",
        "tiny",
    )
    assert response["output"][0]["content"][0]["text"] == "Hi you"
    assert (response["usage"]["input_tokens"], response["usage"]["total_tokens"]) == (12, 15)


def test_thoughts_and_calls_are_items_of_their_own() -> None:
    call = (CallBegun(0, "call_9", "add"), Arguments(0, '{"a"'), Arguments(0, ": 1}"))
    done = Done(finish_reason="tool_calls", **COUNTS)
    exchange = begun(input="1 + 1?")
    found = events(exchange, Admitted(1), Reasoning("Hm."), TextDelta("Wait."), *call, done)
    thought, text, called = exchange.whole()["output"]
    assert thought["summary"] == [{"type": "summary_text", "text": "Hm."}]
    assert text["content"][0]["text"] == "Wait."
    assert (called["call_id"], called["name"]) == ("call_9", "add")
    assert (called["arguments"], called["status"]) == ('{"a": 1}', "completed")
    whole = [event for event in found if event["type"].endswith("arguments.done")]
    assert [event["arguments"] for event in whole] == ['{"a": 1}']


def test_a_conversation_goes_on_from_a_response_that_is_known() -> None:
    known = Conversations()
    first = begun(known, input="My name is Ada.", instructions="Be brief.")
    for said in (Admitted(1), TextDelta("Hello Ada."), DONE):
        first.take(said)
    (ask,) = begun(known, "2", input="My name?", previous_response_id="resp_1").parsed.asks
    assert [message.content for message in ask.messages or ()] == [
        "My name is Ada.",
        "Hello Ada.",
        "My name?",
    ]
    with pytest.raises(BadRequest, match="whole conversation") as caught:
        begun(known, input="x", previous_response_id="resp_none")
    assert caught.value.code == "previous_response_not_found"


def test_a_response_that_is_not_to_be_stored_is_not() -> None:
    known = Conversations()
    answered(known, "1", input="secret", store=False)
    with pytest.raises(BadRequest):
        known.before("resp_1")


def test_the_oldest_conversations_are_forgotten() -> None:
    known = Conversations()
    for name in "abc":
        answered(known, name, input=name * (6 << 20))
    assert not answered(known, "d", input="d" * (17 << 20))["store"]
    assert [name for name in "abcd" if known.response(f"resp_{name}")] == ["b", "c"]


def test_a_photo_is_stored_once_however_many_responses_refer_to_it() -> None:
    known = Conversations()
    other = answered(known, "other", input="Hi")
    before_bytes = known.size_bytes
    photo = {"role": "user", "content": [{"type": "input_image", "image_url": "A" * (4 << 20)}]}
    answered(known, "0", input=[photo])
    for turn in range(1, 5):
        answered(known, str(turn), input="And?", previous_response_id=f"resp_{turn - 1}")
    answered(known, "5", input=[photo, HELLO])
    assert known.response("resp_other") == other
    assert 4 << 20 < known.size_bytes < 5 << 20
    for turn in range(6):
        assert known.before(f"resp_{turn}")[0]["content"] == photo["content"]
        known.delete(f"resp_{turn}")
    assert known.size_bytes == before_bytes


def test_what_an_assistant_thinks_says_and_calls_is_one_message() -> None:
    call = {"type": "function_call", "call_id": "a", "name": "add", "arguments": "{}"}
    found = turns(
        [
            HELLO,
            {
                "type": "reasoning",
                "id": "rs_1",
                "summary": [{"type": "summary_text", "text": "Hm"}],
            },
            {"role": "assistant", "content": "Wait."},
            call,
            call | {"call_id": "b"},
            {"type": "function_call_output", "call_id": "a", "output": "1"},
            {"type": "function_call_output", "call_id": "b", "output": "2"},
            {"role": "assistant", "content": "Done."},
        ]
    )
    assert [one["role"] for one in found] == ["user", "assistant", "tool", "tool", "assistant"]
    assert (found[1]["reasoning_content"], found[1]["content"]) == ("Hm", "Wait.")
    assert [one["id"] for one in found[1]["tool_calls"]] == ["a", "b"]


def test_an_answer_that_is_cut_off_or_breaks_says_so() -> None:
    exchange = begun(input="x")
    events(exchange, Admitted(1), TextDelta("x"), Done(finish_reason="length", **COUNTS))
    assert exchange.whole()["incomplete_details"] == {"reason": "max_output_tokens"}
    exchange = begun(input="x")
    events(exchange, Admitted(1), TextDelta("x"))
    assert b'"message":"It died."' in exchange.broken(EngineGone("It died."))


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"input": 5}, "input"),
        ({"input": [{"type": "item_reference", "id": "x"}]}, "input[0].id"),
        ({"input": [{"type": "telepathy"}]}, "input[0].type"),
        ({"input": "x", "tools": [{"name": "f"}]}, "tools[0].type"),
        (
            {
                "input": "x",
                "tools": [{"type": "namespace", "name": "n", "tools": [{"type": "function"}]}],
            },
            "tools[0].tools[0].name",
        ),
        ({"input": "x", "tool_choice": {"type": "web_search"}}, "tool_choice.type"),
        ({"input": "x", "background": True}, "background"),
        ({}, "input"),
    ],
)
def test_what_is_wrong_is_named(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(BadRequest) as caught:
        begun(**fields)
    assert caught.value.param == param


OPEN = {"type": "function", "name": "open"}
MIXED_TOOLS = [
    OPEN,
    {"type": "namespace", "name": "files", "tools": [OPEN]},
    {"type": "web_search"},
]


def test_a_namespaced_call_makes_the_round_trip_and_hosted_tools_are_skipped() -> None:
    exchange = begun(input="x", tools=MIXED_TOOLS)
    assert [tool.name for tool in exchange.parsed.asks[0].tools] == ["open", "files.open"]
    events(exchange, Admitted(1), CallBegun(0, "c", "files.open"), Arguments(0, "{}"), DONE)
    (call,) = exchange.whole()["output"]
    assert (call["namespace"], call["name"]) == ("files", "open")
    assert exchange.whole()["x_coeld"]["ignored_tools"] == ["web_search"]
    result = {"type": "function_call_output", "call_id": "c", "output": [{"type": "input_image"}]}
    _, called, answered = begun(input=[HELLO, call, result]).parsed.asks[0].messages
    assert called.calls[0].name == answered.name == "files.open"
    assert "omitted" in answered.content


def test_a_namespaced_function_can_be_chosen() -> None:
    named = OPEN | {"namespace": "files"}
    for choice in (named, {"type": "allowed_tools", "mode": "required", "tools": [named]}):
        (ask,) = begun(input="x", tools=MIXED_TOOLS, tool_choice=choice).parsed.asks
        assert (ask.allowed_tools, ask.tool_choice) == (("files.open",), "required")


def test_an_item_reference_stands_for_the_stored_item() -> None:
    known = Conversations()
    first = begun(known, input=[HELLO])
    events(first, Admitted(1), Reasoning("Hm."), TextDelta("Hi."), DONE)
    thought, text = first.whole()["output"]
    references = [{"type": "item_reference", "id": thought["id"]}, {"id": text["id"]}]
    (ask,) = begun(known, "2", input=[HELLO, *references, HELLO]).parsed.asks
    assert ask.messages[1] == Message(role="assistant", content="Hi.", reasoning="Hm.")


def test_a_session_that_began_with_other_tools_goes_on() -> None:
    items = [
        {"type": "additional_tools", "role": "developer", "tools": [OPEN | {"description": "new"}]},
        HELLO,
        {"type": "reasoning", "summary": [{"text": "Hm."}]},
        {"type": "web_search_call", "action": {"type": "search", "query": "rain"}},
        {"type": "custom_tool_call", "call_id": "a", "name": "apply_patch", "input": "+x"},
        {"type": "local_shell_call", "call_id": "b", "action": {"command": ["ls"]}},
        {"type": "custom_tool_call_output", "call_id": "a", "output": "Done"},
        {"type": "shell_call_output", "call_id": "b", "output": [{"stdout": "x"}]},
    ]
    (ask,) = begun(input=items, tools=[OPEN]).parsed.asks
    assert [(tool.name, tool.description) for tool in ask.tools] == [("open", "new")]
    _, note, answer, *results = ask.messages
    assert (note.role, "web_search_call" in note.content, answer.reasoning) == (
        "system",
        True,
        "Hm.",
    )
    assert [call.arguments for call in answer.calls] == [{"input": "+x"}, {"command": ["ls"]}]
    found = [(one.name, one.content) for one in results]
    assert found == [("apply_patch", "Done"), ("local_shell", '[{"stdout": "x"}]')]


def test_logprobs_go_with_the_text_and_not_with_reasoning() -> None:
    exchange = begun(input="x", include=["message.output_text.logprobs"])
    assert exchange.parsed.asks[0].logprobs == 0
    thought, word = (TextDelta("", (Logprob(token, -1.0, (104,)),)) for token in "hi")
    found = events(exchange, Admitted(1), thought, Reasoning("h"), word, TextDelta("i"), DONE)
    parts = [one for one in found if "output_text" in one["type"]]
    parts += exchange.whole()["output"][1]["content"]
    assert [[one["token"] for one in part["logprobs"]] for part in parts] == [["i"]] * 3
