"""What the model says, as OpenAI's clients read it: a stream says what the whole does."""

import json
from typing import Any

import pytest

from coeld.agent.api.openai.answer import Completions
from coeld.agent.api.openai.request import ParsedBody
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    GenerationRequest,
    Logprob,
    PromptProgress,
    Reasoning,
    TextDelta,
)

DONE = Done(
    finish_reason="stop",
    prompt_tokens=3,
    cached_tokens=2,
    completion_tokens=5,
    reasoning_tokens=1,
    prefill_s=0.1,
    decode_s=2.0,
    decode_split={"trunk_s": 0.4},
    stalls=[0.5],
    wire={"rows_bytes": 7},
    requantized={"experts": 16},
)
CALLED = Done(**{name: getattr(DONE, name) for name in DONE.__struct_fields__[1:]},
              finish_reason="tool_calls")  # fmt: skip
PROBS = (Logprob("h", -0.5, (104,), (Logprob("h", -0.5, (104,)), Logprob("g", -2.0, (103,)))),)
HELLO: list[AnswerEvent] = [
    Admitted(3),
    PromptProgress(2),
    TextDelta("h", PROBS),
    TextDelta(""),
    TextDelta("i", PROBS),
    DONE,
]
CALLS: list[AnswerEvent] = [
    Reasoning("hm"),
    TextDelta("See: "),
    CallBegun(0, "call_1", "f"),
    Arguments(0, '{"a":'),
    Arguments(0, "1}"),
    CallBegun(1, "call_2", "g"),
    Arguments(1, "{}"),
    CALLED,
]


def reply(kind: Any = "chat", count: int = 1, **fields: Any) -> Completions:
    made = Completions("text", b'{"prompt": "a"}')
    made.parsed = ParsedBody(kind, None, False, True, (GenerationRequest(),) * count, **fields)
    made.begin("id", 9, "m")
    return made


def joined(chunks: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The messages that a client builds of a stream."""
    found: dict[int, dict[str, Any]] = {}
    for choice in (choice for chunk in chunks for choice in chunk["choices"]):
        message = found.setdefault(choice["index"], {"calls": {}})
        for name, value in choice["delta"].items():
            if name == "tool_calls":
                for call in value:
                    old = message["calls"].setdefault(call["index"], {"arguments": ""})
                    old["arguments"] += call["function"].pop("arguments")
                    old |= call["function"] | {"id": call.get("id", old.get("id"))}
            else:
                message[name] = message.get(name, "") + value
        message["reason"] = choice["finish_reason"]
    return list(found.values())


def test_a_stream_says_what_the_whole_says() -> None:
    made = reply(count=2)
    chunks = [chunk for said in HELLO + CALLS for chunk in made.chunks(said)]
    hello, calls = joined(chunks)
    assert hello == {"role": "assistant", "content": "hi", "calls": {}, "reason": "stop"}
    assert calls["reasoning_content"] == "hm"
    assert calls["calls"][0] == {"id": "call_1", "name": "f", "arguments": '{"a":1}'}
    assert chunks[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    assert chunks[-1]["choices"] == []
    first, second = made.whole()["choices"]
    assert first["message"] == {"role": "assistant", "content": "hi", "refusal": None}
    assert len({one["system_fingerprint"] for one in (*chunks, made.whole())}) == 1
    assert second["message"]["content"] == "See: "
    assert second["message"]["reasoning_content"] == "hm"
    assert [c["function"]["name"] for c in second["message"]["tool_calls"]] == ["f", "g"]
    assert (first["finish_reason"], second["finish_reason"]) == ("stop", "tool_calls")
    assert made.whole()["usage"] == chunks[-1]["usage"]
    json.dumps(made.whole(), allow_nan=False)


def test_the_first_chunk_goes_out_when_a_request_is_admitted() -> None:
    assert len(reply().chunks(Admitted(3))) == 1
    assert reply("text").chunks(Admitted(3)) == []


def test_functions_are_answered_with_a_function_call() -> None:
    made = reply(functions=True)
    deltas = [c["choices"][0]["delta"] for said in CALLS[2:5] for c in made.chunks(said)]
    assert deltas[1:] == [
        {"function_call": {"name": "f", "arguments": ""}},
        {"function_call": {"arguments": '{"a":'}},
        {"function_call": {"arguments": "1}"}},
    ]
    made.chunks(CALLED)
    (choice,) = made.whole()["choices"]
    assert choice["message"]["function_call"] == {"name": "f", "arguments": '{"a":1}'}
    assert (choice["message"]["content"], choice["finish_reason"]) == (None, "function_call")


def test_prompts_are_counted_once_answers_each() -> None:
    made = reply(count=4, prompts=2)
    for said in HELLO * 4:
        made.chunks(said)
    usage = made.whole()["usage"]
    assert (usage["prompt_tokens"], usage["completion_tokens"], usage["total_tokens"]) == (
        6,
        20,
        26,
    )
    assert usage["prompt_tokens_details"] == {"cached_tokens": 4}
    assert usage["completion_tokens_details"] == {"reasoning_tokens": 4}
    assert usage["x_coeld"]["decode_tokens_per_s"] == 2.0
    timings = made.whole()["timings"]
    assert (timings["prompt_n"], timings["cache_n"], timings["predicted_n"]) == (1, 2, 5)


@pytest.mark.parametrize("kind", ["chat", "text"])
def test_logprobs_have_the_form_of_their_endpoint(kind: Any) -> None:
    made = reply(kind)
    for said in HELLO:
        made.chunks(said)
    found = made.whole()["choices"][0]["logprobs"]
    if kind == "chat":
        assert [one["token"] for one in found["content"]] == ["h", "h"]
        assert found["content"][0]["top_logprobs"][1] == {
            "token": "g",
            "logprob": -2.0,
            "bytes": [103],
        }
    else:
        assert found["text_offset"] == [0, 1]
        assert found["top_logprobs"][0] == {"h": -0.5, "g": -2.0}
        assert found["token_logprobs"] == [-0.5, -0.5]


@pytest.mark.parametrize("wanted", [True, False])
def test_a_stream_reports_its_prefill_only_on_request(wanted: bool) -> None:
    body = {"prompt": "a", "stream": True, "return_progress": wanted}
    exchange = Completions("text", json.dumps(body).encode())
    exchange.begin("1", 0, "tiny")
    events = Admitted(900), PromptProgress(0), PromptProgress(256, 128, 0.5, 3.0)
    found = [chunk["prompt_progress"] for one in events for chunk in exchange.chunks(one)]
    expected = {"total": 900, "cache": 128, "processed": 256, "time_ms": 500, "remaining_ms": 3000}
    assert found == ([expected] if wanted else [])
