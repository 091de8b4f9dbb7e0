"""Requests as Ollama's clients send them, and answers as they read them."""

import json
from typing import Any

import pytest
from msgspec.structs import replace

from coeld.agent.api.failures import as_ollama, failure
from coeld.agent.api.ollama.chat import Ollama, OllamaChat, OllamaGenerate
from coeld.errors import BadRequest, Overloaded
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Logprob,
    Message,
    Reasoning,
    TextDelta,
)
from tests.harness.api_answers import DONE

CHAT = {
    "model": "tiny:latest",
    "stream": True,
    "messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "hi"}],
    "tools": [],
}


def begun(kind: type[Ollama], **fields: Any) -> Ollama:
    exchange = kind(json.dumps(fields).encode())
    exchange.begin("1", 0.0, "tiny")
    return exchange


def lines(exchange: Ollama, *said: AnswerEvent) -> list[dict[str, Any]]:
    return [json.loads(line) for one in said for line in exchange.take(one).splitlines()]


def test_a_chat_is_asked_as_ollamas_clients_mean_it() -> None:
    options = {"temperature": 0, "num_predict": 5, "num_ctx": 4096, "top_k": 3, "stop": ["END"]}
    asked = begun(OllamaChat, **CHAT, options=options, keep_alive="5m").parsed
    (ask,) = asked.asks
    assert (asked.model, asked.stream) == ("tiny:latest", True)
    assert ask.messages == (
        Message(role="system", content="Be brief."),
        Message(role="user", content="hi"),
    )
    assert (ask.temperature, ask.max_tokens, ask.top_k, ask.stop) == (0, 5, 3, ("END",))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"options": {"num_ctx": 4096, "num_keep": 4}}, (4096, True, True)),
        ({"options": {"num_ctx": 4096}, "truncate": False, "shift": False}, (4096, False, False)),
        ({"options": {"num_ctx": -1}, "shift": None}, (0, None, True)),
    ],
)
def test_num_ctx_truncates_unless_that_is_forbidden(fields, expected) -> None:
    (ask,) = begun(OllamaChat, **CHAT, **fields).parsed.asks
    assert (ask.context_tokens, ask.truncate, ask.shift) == expected


def test_calls_and_results_find_each_other_without_an_id() -> None:
    functions = [{"name": "add", "arguments": {"a": 1}}, {"name": "add", "arguments": {"a": 2}}]
    messages = [
        {"role": "user", "content": "1 and 2?"},
        {
            "role": "assistant",
            "thinking": "Hm.",
            "tool_calls": [{"function": f} for f in functions],
        },
        {"role": "tool", "content": "3", "tool_name": "add"},
        {"role": "tool", "content": "4"},
    ]
    tool = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
    (ask,) = begun(
        OllamaChat, model="tiny", messages=messages, tools=[tool], think=False
    ).parsed.asks
    _, assistant, *results = ask.messages or ()
    assert (assistant.reasoning, assistant.calls[1].arguments) == ("Hm.", {"a": 2})
    assert [one.call_id for one in results] == [one.id for one in assistant.calls]
    assert ([one.name for one in ask.tools], ask.effort) == (["add"], "none")


def test_an_answer_can_have_a_form_and_calls() -> None:
    form = {"type": "object", "properties": {"sure": {"type": "boolean"}}}
    (ask,) = begun(OllamaChat, **CHAT, format=form).parsed.asks
    assert ask.form
    assert ask.form.value == form
    begins = (CallBegun(0, "call_1", "add"), CallBegun(1, "call_2", "add"))
    said = (begins[0], Arguments(0, '{"a"'), Arguments(0, ": 1}"), begins[1], Arguments(1, '{"'))
    called, last = lines(begun(OllamaChat, **CHAT), *said, DONE)  # the second is cut off
    (call,) = called["message"]["tool_calls"]
    assert (call["id"], call["function"]["arguments"], last["done"]) == ("call_1", {"a": 1}, True)


def test_a_prompt_is_a_question_unless_it_is_raw() -> None:
    (ask,) = begun(OllamaGenerate, model="tiny", prompt="hi", system="Be brief.").parsed.asks
    assert ask.messages
    assert [one.role for one in ask.messages] == ["system", "user"]
    (ask,) = begun(OllamaGenerate, model="tiny", prompt="Once upon", raw=True).parsed.asks
    assert ask.prompt == "Once upon"


def test_a_stream_has_a_line_for_each_piece_and_ends_with_counts() -> None:
    said = (Admitted(12), Reasoning("hm"), TextDelta("He"), TextDelta(""), TextDelta("llo"), DONE)
    thought, *spoken, last = lines(begun(OllamaChat, **CHAT), *said)
    assert thought["message"] == {"role": "assistant", "content": "", "thinking": "hm"}
    assert [line["message"]["content"] for line in spoken] == ["He", "llo"]
    assert {line["model"] for line in (thought, *spoken, last)} == {"tiny:latest"}
    assert thought["created_at"] == "1970-01-01T00:00:00Z"
    assert [line["done"] for line in (*spoken, last)] == [False, False, True]
    assert (last["done_reason"], last["prompt_eval_count"], last["eval_count"]) == ("stop", 12, 3)


def test_the_durations_include_the_wait_for_the_model(monkeypatch) -> None:
    monkeypatch.setattr("time.monotonic_ns", iter([100, 700, 1000]).__next__)
    done = replace(DONE, cached_tokens=8)
    (last,) = lines(begun(OllamaChat, **CHAT), Admitted(12), done)
    assert (last["load_duration"], last["total_duration"]) == (600, 900)
    assert (last["prompt_eval_count"], last["prompt_eval_cached_count"]) == (12, 8)


def test_a_whole_answer_is_one_object() -> None:
    exchange = begun(OllamaGenerate, model="tiny", prompt="hi", stream=False)
    for said in (Admitted(12), TextDelta("He"), TextDelta("llo"), DONE):
        exchange.take(said)
    whole = exchange.whole()
    assert (whole["response"], whole["done"], "message" in whole) == ("Hello", True, False)


@pytest.mark.parametrize("kind", [OllamaChat, OllamaGenerate])
def test_a_request_without_a_question_is_for_loading_the_model(kind: type[Ollama]) -> None:
    exchange = begun(kind, model="tiny", keep_alive=-1)
    assert exchange.parsed.asks == ()
    assert (exchange.whole()["done"], exchange.whole()["done_reason"]) == (True, "load")


@pytest.mark.parametrize(
    ("kind", "fields", "param"),
    [
        (OllamaChat, {"messages": "hello"}, "messages"),
        (OllamaChat, {"messages": [{"role": "user", "content": 5}]}, "messages[0].content"),
        (OllamaChat, {"messages": [{"role": 5, "content": "x"}]}, "messages[0].role"),
        (OllamaChat, {"messages": [{"role": "user", "content": "x"}], "options": []}, "options"),
        (
            OllamaChat,
            {"messages": [{"role": "user", "content": "x"}], "options": {"top_p": 7}},
            "top_p",
        ),
        (OllamaGenerate, {"prompt": "x", "template": "y"}, "template"),
        (OllamaGenerate, {"prompt": "x", "system": "y", "raw": True}, "system"),
        (OllamaGenerate, {"prompt": "x", "suffix": "y", "context": [1]}, "context"),
        (OllamaGenerate, {"prompt": "x", "context": [1, 2], "raw": True}, "context"),
        (OllamaGenerate, {"prompt": "x", "model": None}, "model"),
    ],
)
def test_what_is_wrong_is_named(kind: type[Ollama], fields: dict[str, Any], param: str) -> None:
    with pytest.raises(BadRequest) as caught:
        begun(kind, **({"model": "tiny"} | fields))
    assert caught.value.param == param


def test_errors_are_texts_with_the_status_of_openais() -> None:
    found = as_ollama(failure(Overloaded("Too much.")))
    assert (found.status_code, json.loads(found.body)) == (503, {"error": "Too much."})
    assert found.headers["retry-after"] == "2"
    assert found.headers["content-length"] == str(len(found.body))
    assert begun(OllamaChat, **CHAT).broken(Overloaded("Too much.")) == b'{"error":"Too much."}\n'


def test_messages_are_read_as_leniently_as_ollama_reads_them() -> None:
    messages = [
        {"role": "system"},
        {"role": "tool", "content": "its call was trimmed", "tool_name": "add"},
        {"role": "User", "content": "Why?"},
        {"role": "thinking", "content": "Hm."},
        {"role": "assistant", "content": "Because."},
        {"role": "narrator", "content": "It rains."},
        {"role": "assistant"},
    ]
    options = {"num_predict": 5.0}
    (ask,) = begun(OllamaChat, model="tiny", messages=messages, options=options).parsed.asks
    assert ask.max_tokens == 5
    assert ask.messages == (
        Message(role="system", content=""),
        Message(role="tool", content="its call was trimmed", name="add"),
        Message(role="user", content="Why?"),
        Message(role="assistant", content="Because.", reasoning="Hm."),
        Message(role="user", content="narrator: It rains."),
        Message(role="assistant", content=""),
    )


def test_a_final_assistant_message_is_continued_unless_there_is_a_format() -> None:
    prefilled = CHAT | {"messages": [*CHAT["messages"], {"role": "Assistant", "content": "1, 2,"}]}
    bodies = prefilled, prefilled | {"format": "json"}, CHAT
    continued = [begun(OllamaChat, **body).parsed.asks[0].continue_final for body in bodies]
    assert continued == [True, False, False]


@pytest.mark.parametrize("prompt", ["def f():", ""])
def test_a_suffix_asks_for_the_middle(prompt: str) -> None:
    (ask,) = begun(OllamaGenerate, model="tiny", prompt=prompt, suffix="\nf()").parsed.asks
    assert (ask.messages, ask.prompt, ask.suffix) == (None, prompt, "\nf()")


def test_all_penalties_count_the_last_64_tokens() -> None:
    options = {}, {"presence_penalty": 1}, {"frequency_penalty": 1, "repeat_last_n": 0}
    asks = [begun(OllamaChat, **CHAT, options=one).parsed.asks[0] for one in options]
    assert [ask.penalty_window for ask in asks] == [None, 64, 0]


@pytest.mark.parametrize("raw", [False, True])
def test_logprobs_come_streamed_and_whole(raw: bool) -> None:
    ask = {"model": "tiny", "prompt": "hi", "raw": raw, "logprobs": True, "top_logprobs": 2}
    streamed, exchange = begun(OllamaGenerate, **ask), begun(OllamaGenerate, **ask, stream=False)
    assert exchange.parsed.asks[0].logprobs == 2
    events = TextDelta("", (Logprob("h", -0.5, (104,)),)), TextDelta("h"), DONE
    first, *_ = lines(streamed, *events)
    lines(exchange, *events)
    expected = [{"token": "h", "logprob": -0.5, "bytes": [104], "top_logprobs": []}]
    assert first["logprobs"] == exchange.whole()["logprobs"] == expected
