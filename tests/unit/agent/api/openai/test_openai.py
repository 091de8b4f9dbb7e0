"""Bodies in, engine words out; and what is refused, by the name of the field."""

import json
from typing import Any

import pytest

from coeld.agent.api.failures import failure
from coeld.agent.api.openai.request import DEPTH_MAX, Kind, parse
from coeld.errors import (
    BadRequest,
    CoeldError,
    ContextTooLong,
    EngineGone,
    NotCovered,
    UnknownModel,
)
from coeld.wire.requests import GenerationRequest, Message

HELLO = [{"role": "user", "content": "hello"}]


def chat(**fields: Any) -> bytes:
    return json.dumps({"messages": HELLO} | fields).encode()


def test_a_plain_chat_leaves_everything_to_the_model() -> None:
    ask = parse("chat", chat())
    messages = (Message(role="user", content="hello"),)
    assert ask.asks == (GenerationRequest(messages=messages),)
    assert (ask.stream, ask.include_usage, ask.model) == (False, False, None)


def test_everything_that_can_be_said_arrives() -> None:
    body = chat(
        model="m",
        stream=True,
        stream_options={"include_usage": True},
        max_completion_tokens=5,
        max_tokens=9,
        temperature=0,
        top_p=0.5,
        top_k=3,
        seed=-7,
        stop="END",
        n=1,
        unknown="fields are ignored",
    )
    ask = parse("chat", body)
    assert (ask.model, ask.stream, ask.include_usage) == ("m", True, True)
    (one,) = ask.asks
    assert (one.max_tokens, one.temperature, one.top_p, one.top_k) == (5, 0.0, 0.5, 3)
    assert (one.seed, one.stop) == (-7, ("END",))


def test_text_parts_are_joined_and_developers_are_systems() -> None:
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    messages = [{"role": "developer", "content": parts}, {"role": "assistant", "content": None}]
    ask = parse("chat", chat(messages=messages))
    assert ask.asks[0].messages == (
        Message(role="system", content="a\n\nb"),
        Message(role="assistant", content=""),
    )


@pytest.mark.parametrize(
    ("prompt", "found"),
    [
        ("hi", ["hi"]),
        (["hi"], ["hi"]),
        (["a", "b"], ["a", "b"]),
        ([1, 2], [(1, 2)]),
        ([[1, 2], [3]], [(1, 2), (3,)]),
    ],
)
def test_prompts_are_texts_or_tokens_one_or_several(prompt: Any, found: list[Any]) -> None:
    asked = parse("text", json.dumps({"prompt": prompt, "n": 2, "seed": 5}).encode())
    assert [ask.prompt for ask in asked.asks[::2]] == found
    assert [ask.seed for ask in asked.asks] == [5, 6] * len(found)
    assert asked.prompts == len(found)


def test_null_and_minus_one_mean_the_default() -> None:
    names = ("max_tokens", "temperature", "top_p", "seed", "stop", "n", "stream", "model")
    assert parse("chat", chat(**dict.fromkeys(names))) == parse("chat", chat())
    minus = dict.fromkeys(("max_tokens", "max_completion_tokens", "seed"), -1)
    (ask,) = parse("chat", chat(top_k=-1)).asks
    assert (ask.top_k, ask.ignored_fields) == (None, ("top_k",))
    assert parse("chat", chat(**minus)).asks == parse("chat", chat()).asks


def test_sampling_has_the_names_of_several_servers() -> None:
    body = chat(
        min_p=0.1,
        repeat_penalty=1.1,
        frequency_penalty=0.5,
        presence_penalty=-2,
        logit_bias={"5": 100},
        logprobs=True,
        top_logprobs=3,
        stop=["a", "", "b", "c", "d", "e"],
    )
    (ask,) = parse("chat", body).asks
    assert (ask.min_p, ask.repetition_penalty, ask.logit_bias) == (0.1, 1.1, {5: 100.0})
    assert (ask.frequency_penalty, ask.presence_penalty, ask.logprobs) == (0.5, -2.0, 3)
    assert ask.stop == ("a", "b", "c", "d", "e")
    assert parse("text", b'{"prompt": "x", "logprobs": 0}').asks[0].logprobs == 0


@pytest.mark.parametrize(
    ("body", "param"),
    [
        (b"", None),
        (b"{", None),
        (b"[]", None),
        (b"null", None),
        (b"\xff\xfe", None),
        (b"[" * 100_000, None),
        (b'{"messages": [{"role": "user", "content": "x"}], "temperature": NaN}', None),
        (b'{"messages": [{"role": "user", "content": "x"}], "temperature": 1e999}', "temperature"),
        (b'{"messages": [{"role": "user", "content": "x"}], "top_p": -Infinity}', None),
        (b"{}", "messages"),
        (chat(messages=[]), "messages"),
        (chat(messages="hello"), "messages"),
        (chat(messages={"role": "user"}), "messages"),
        (chat(messages=["hello"]), "messages[0]"),
        (chat(messages=HELLO * 5000), "messages"),
        (chat(messages=[{"content": "x"}]), "messages[0].role"),
        (chat(messages=[{"role": "king", "content": "x"}]), "messages[0].role"),
        (chat(messages=[{"role": ["user"], "content": "x"}]), "messages[0].role"),
        (chat(messages=[{"role": "user"}]), "messages[0].content"),
        (chat(messages=[{"role": "user", "content": 5}]), "messages[0].content"),
        (chat(messages=[{"role": "user", "content": ["x"]}]), "messages[0].content[0]"),
        (
            chat(messages=[{"role": "user", "content": [{"type": "hologram"}]}]),
            "messages[0].content[0].type",
        ),
        (
            chat(messages=[{"role": "user", "content": [{"type": "text", "text": 1}]}]),
            "messages[0].content[0].text",
        ),
        (chat(max_tokens=0), "max_tokens"),
        (chat(max_tokens=-2), "max_tokens"),
        (chat(max_tokens=10**30), "max_tokens"),
        (chat(max_tokens=1.5), "max_tokens"),
        (chat(max_tokens=True), "max_tokens"),
        (chat(max_tokens="5"), "max_tokens"),
        (chat(max_completion_tokens=-5), "max_completion_tokens"),
        (chat(max_completion_tokens=0), "max_completion_tokens"),
        (chat(temperature=-0.1), "temperature"),
        (chat(temperature=2.1), "temperature"),
        (chat(temperature=10**400), "temperature"),
        (chat(temperature="hot"), "temperature"),
        (chat(temperature=True), "temperature"),
        (chat(top_p=1.1), "top_p"),
        (chat(top_k=-2), "top_k"),
        (chat(min_p=1.1), "min_p"),
        (chat(repeat_penalty=0), "repeat_penalty"),
        (chat(frequency_penalty=-2.1), "frequency_penalty"),
        (chat(logit_bias={"5": 101}), "logit_bias"),
        (chat(logit_bias={"five": True}), "logit_bias"),
        (chat(top_logprobs=21), "top_logprobs"),
        (chat(seed=1.5), "seed"),
        (chat(seed=2**63), "seed"),
        (chat(seed=-(2**63) - 1), "seed"),
        (chat(n=129), "n"),
        (chat(n=0), "n"),
        (chat(stop=5), "stop"),
        (chat(stop=["a"] * 2000), "stop"),
        (chat(stop=["x" * 3000]), "stop[0]"),
        (chat(stop=["a", 1]), "stop[1]"),
        (chat(stream="yes"), "stream"),
        (chat(stream_options={"include_usage": True}), "stream_options"),
        (chat(stream=True, stream_options="all"), "stream_options"),
        (chat(stream=True, stream_options={"include_usage": 1}), "stream_options.include_usage"),
        (chat(model=5), "model"),
    ],
)
def test_a_bad_chat_body_is_refused_by_the_name_of_the_field(
    body: bytes, param: str | None
) -> None:
    with pytest.raises(BadRequest) as caught:
        parse("chat", body)
    assert caught.value.param == param
    assert failure(caught.value).status_code == 400


def tool(name: str) -> dict:
    return {"type": "function", "function": {"name": name}}


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({"tools": [tool("f")] * 4097}, "tools: at most 4096 entries are allowed"),
        ({"tools": [tool("f" * 129)]}, "name: must have 1 to 128 characters"),
        ({"stop": ["a"] * 1025}, "stop: at most 1024 entries are allowed"),
        ({"stop": "a" * 1025}, "stop: at most 1024 characters are allowed"),
        ({"n": 129}, "n: must be at most 128"),
        ({"n": 0}, "n: must be at least 1"),
        ({"logprobs": True, "top_logprobs": 21}, "top_logprobs: must be at most 20"),
    ],
)
def test_the_refusal_names_the_limit(fields: dict, sentence: str) -> None:
    with pytest.raises(BadRequest, match=sentence):
        parse("chat", chat(**fields))


@pytest.mark.parametrize(
    ("kind", "name", "wanted", "neutral"),
    [
        ("chat", "modalities", ["text", "audio"], [None, ["text"]]),
        ("chat", "echo", True, [None, False]),
        ("chat", "suffix", "!", [None, ""]),
        ("chat", "add_generation_prompt", False, [None, True]),
        ("text", "best_of", 2, [None, 1]),
    ],
)
def test_what_would_change_the_answer_and_is_not_supported_is_refused(
    kind: Kind, name: str, wanted: Any, neutral: list[Any]
) -> None:
    plain = {"messages": HELLO} if kind == "chat" else {"prompt": "x"}
    with pytest.raises(BadRequest, match="not supported") as caught:
        parse(kind, json.dumps(plain | {name: wanted}).encode())
    assert caught.value.param == name
    for value in neutral:
        with_it = parse(kind, json.dumps(plain | {name: value}).encode())
        assert with_it.asks == parse(kind, json.dumps(plain).encode()).asks


@pytest.mark.parametrize("prompt", [None, "", 5, [], ["a", ""], [1, "a"], [[]], {"text": "x"}])
def test_a_bad_prompt_is_refused(prompt: Any) -> None:
    with pytest.raises(BadRequest) as caught:
        parse("text", json.dumps({"prompt": prompt}).encode())
    assert caught.value.param == "prompt"


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (ContextTooLong("x", "messages"), 400, "context_length_exceeded"),
        (UnknownModel("x"), 404, "model_not_found"),
        (NotCovered("x", 77), 503, "not_covered"),
        (EngineGone("x"), 503, "engine_gone"),
        (CoeldError("x"), 500, "coeld_error"),
    ],
)
def test_each_error_has_its_status_and_code(error: CoeldError, status: int, code: str) -> None:
    found = failure(error)
    said = json.loads(found.body)["error"]
    assert (found.status_code, said["code"]) == (status, code)
    assert ("Retry-After" in found.headers) == (status == 503)
    if isinstance(error, NotCovered):
        assert said["missing_bytes"] == 77


def test_what_an_answer_may_lose_is_passed_on_and_checked() -> None:
    def budget(ours) -> float | None:
        body = {"prompt": "x", "x_coeld": ours}
        return parse("text", json.dumps(body).encode()).asks[0].kl_budget

    assert budget(None) is None
    assert budget({}) is None
    assert budget({"kl_budget": 0}) == 0.0
    assert budget({"kl_budget": 0.02}) == 0.02
    for wrong in (-0.1, 2, "0.02", True):
        with pytest.raises(BadRequest) as caught:
            budget({"kl_budget": wrong})
        assert caught.value.param == "x_coeld.kl_budget"
    with pytest.raises(BadRequest):
        budget([])


def test_whole_numbers_may_be_written_as_floats() -> None:
    floats = chat(max_tokens=5.0, seed=7.0, n=2.0, top_k=-1.0, temperature=1.0)
    assert parse("chat", floats) == parse(
        "chat", chat(max_tokens=5, seed=7, n=2, top_k=-1, temperature=1)
    )


@pytest.mark.parametrize("escaped", [True, False])
def test_half_an_emoji_becomes_the_replacement_character_anywhere(escaped: bool) -> None:
    def request(text: str) -> bytes:
        call = {"function": {"name": "f", "arguments": json.dumps({text: text})}}
        body = {
            "messages": [{"role": "assistant", "content": text, "tool_calls": [call]}],
            "tools": [{"type": "function", "function": {"name": "f", "description": text}}],
            "stop": text,
        }
        return json.dumps(body, ensure_ascii=escaped).encode(errors="surrogatepass")

    mended = "\ufffd 😀 \\ud83d \ufffd"
    found = parse("chat", request("\ude00 😀 \\ud83d \ud83d"))
    assert found == parse("chat", request(mended))
    assert found.asks[0].stop == (mended,)


def test_a_body_in_a_legacy_encoding_is_refused_with_the_cause() -> None:
    with pytest.raises(BadRequest, match="byte 15 is not valid UTF-8"):
        parse("text", '{"prompt": "café"}'.encode("latin-1"))


def test_documents_and_earlier_reasoning_reach_the_engine() -> None:
    messages = [{"role": "assistant", "content": "Hi", "reasoning": "Hm."}, *HELLO]
    documents = ["bare", {"title": "t", "text": "titled"}]
    (ask,) = parse("chat", chat(messages=messages, documents=documents)).asks
    assert ask.documents == ({"text": "bare"}, documents[1])
    assert ask.messages[0].reasoning == "Hm."


def test_a_suffix_goes_with_each_text_and_not_with_tokens() -> None:
    asks = parse("text", {"prompt": ["a", ""], "suffix": "z"}).asks
    assert [(ask.prompt, ask.suffix) for ask in asks] == [("a", "z"), ("", "z")]
    with pytest.raises(BadRequest, match="suffix"):
        parse("text", {"prompt": [1], "suffix": "z"})


def test_an_earlier_call_of_a_custom_tool_is_kept() -> None:
    call = {"id": "c", "type": "custom", "custom": {"name": "patch", "input": "+a"}}
    (ask,) = parse("chat", chat(messages=[{"role": "assistant", "tool_calls": [call]}])).asks
    assert (ask.messages[0].calls[0].name, ask.messages[0].calls[0].arguments) == (
        "patch",
        {"input": "+a"},
    )


def test_too_many_objects_are_refused_unparsed_and_brackets_in_text_do_not_count() -> None:
    with pytest.raises(BadRequest, match="objects and arrays"):
        parse("chat", b'{"a": "\\\\", "messages": [' + b"{}," * 450_000)
    code = [{"role": "user", "content": '"{[\\' * 100_000}]
    assert parse("chat", chat(messages=code)).asks[0].messages[0].content == code[0]["content"]


@pytest.mark.parametrize("depth", [DEPTH_MAX + 1, 900, 5000])
@pytest.mark.parametrize("innermost", ["1", '"\\ud83d"'], ids=["plain", "surrogate"])
def test_json_that_is_nested_too_deeply_is_refused_with_the_limit(
    depth: int, innermost: str
) -> None:
    def nested(levels: int) -> str:
        return '{"a":' * levels + innermost + "}" * levels

    assert parse("chat", chat(guided_json=nested(DEPTH_MAX))).asks[0].form
    for body in (nested(depth).encode(), chat(guided_json=nested(depth))):
        with pytest.raises(BadRequest, match=f"limit of {DEPTH_MAX} levels"):
            parse("chat", body)


def test_too_many_messages_are_refused_or_truncated_by_turns() -> None:
    def chat(turns: int, **fields):
        roles = ["system", *["user", "assistant"] * turns, "user"]
        messages = [{"role": role, "content": str(at)} for at, role in enumerate(roles)]
        return parse("chat", {"messages": messages, **fields}).asks[0]

    with pytest.raises(BadRequest, match=r"4098, and the limit is 4096.*truncate"):
        chat(2048)
    ask = chat(2048, truncate=True)
    assert [one.role for one in ask.messages[:2]] == ["system", "user"]
    assert (ask.messages[-1].content, len(ask.messages) + ask.dropped_messages) == ("4097", 4098)
    assert chat(2100, truncate=True).messages[: len(ask.messages)] == ask.messages
