"""Checks requests and answers against the types that each protocol's publisher ships."""

import json
from collections.abc import Iterator
from copy import deepcopy
from functools import cache
from random import Random
from typing import Any, get_args

import anthropic.types as anthropic
import ollama._types as ollama
import openai.types as openai
import pytest
from anthropic.types.beta import message_create_params as anthropic_beta
from msgspec.structs import replace
from openai.types import chat, responses
from openresponses_types import types as open_responses
from pydantic import TypeAdapter

from coeld.errors import BadRequest, EngineGone
from coeld.wire.requests import Admitted, Arguments, CallBegun, Done, Logprob, Reasoning, TextDelta
from lab.sizes import sized
from tests.harness.api_answers import COUNTS
from tests.harness.protocols import BODIES, EXCHANGES, exchange_of, random_conversation

SCHEMA = {"type": "object"}
HELLO = [{"role": "user", "content": "Hello"}]
FUNCTION = {"type": "function", "function": {"name": "f"}}
BASE = {
    "chat": {"messages": HELLO, "tools": [FUNCTION]},
    "text": {"prompt": "Hello"},
    "responses": {"input": HELLO, "tools": [{"type": "function", "name": "f"}]},
    "anthropic": {"messages": HELLO, "tools": [{"name": "f", "input_schema": SCHEMA}]},
    "ollama": {"messages": HELLO, "tools": [FUNCTION]},
    "generate": {"prompt": "Hello"},
}
OPTIONS = [f"options.{name}" for name in ollama.Options.model_fields]
PUBLISHED = {
    "chat": chat.completion_create_params.CompletionCreateParamsBase.__annotations__,
    "text": openai.completion_create_params.CompletionCreateParamsBase.__annotations__,
    "responses": [
        *responses.response_create_params.ResponseCreateParamsBase.__annotations__,
        *open_responses.CreateResponseBody.model_fields,
    ],
    "anthropic": anthropic_beta.MessageCreateParamsBase.__annotations__,
    "ollama": [*ollama.ChatRequest.model_fields, *OPTIONS],
    "generate": [*ollama.GenerateRequest.model_fields, *OPTIONS],
}
LABELS = {"user", "metadata", "safety_identifier", "prompt_cache_key", "cache_control"}
VALUES = {
    **dict.fromkeys(("temperature", "top_p", "frequency_penalty", "presence_penalty"), 0.5),
    **dict.fromkeys(("n", "seed", "top_k", "top_logprobs", "repeat_last_n", "repeat_penalty"), 2),
    **dict.fromkeys(("max_tokens", "max_output_tokens", "num_predict", "num_ctx"), 50),
    **dict.fromkeys(("logprobs", "echo", "store", "raw", "think", "background"), True),
    "max_completion_tokens": 60,
    "keep_alive": "1m",
    "logit_bias": {"5": 1},
    "parallel_tool_calls": False,
    "tool_choice": "required",
    "function_call": "none",
    "functions": [{"name": "g"}],
    "reasoning_effort": "low",
    "reasoning": {"effort": "low"},
    "thinking": {"type": "adaptive"},
    "response_format": {"type": "json_object"},
    "text": {"format": {"type": "json_schema", "name": "x", "schema": SCHEMA}},
    "output_config": {"effort": "high"},
    "format": "json",
    "stream_options": {"include_usage": True},
    "include": ["reasoning.encrypted_content"],
    "truncation": "auto",
    "stop_sequences": ["x"],
    "context_management": {"edits": [{"type": "compact"}]},
    "context": [1, 2],
    "images": ["AAAA"],
    ("text", "logprobs"): 2,
    ("responses", "store"): False,
    ("anthropic", "tool_choice"): {"type": "any"},
}
"""Each differs from the default. Other fields, also those of later releases, get a string."""


def fields_of(protocol: str) -> list[str]:
    return sorted({*PUBLISHED[protocol]} - {*BASE[protocol], *LABELS, "stream", "options"})


def body_with(protocol: str, fields: list[str]) -> dict[str, Any]:
    body = BASE[protocol] | {"stream": True}
    for field in fields:
        name = field.removeprefix("options.")
        target = body if name == field else body.setdefault("options", {})
        target[name] = VALUES.get((protocol, name), VALUES.get(name, "x"))
    return body


def accepted_fields(protocol: str, random: Random) -> list[str]:
    """Draw some fields that are accepted together."""
    fields = []
    for field in random.sample(fields_of(protocol), random.randrange(12)):
        try:
            exchange_of(protocol, body_with(protocol, [*fields, field]))
        except BadRequest:
            continue
        fields.append(field)
    return fields


def effect(protocol: str, fields: list[str]) -> tuple[Any, tuple[str, ...]]:
    """Return all that a request makes the daemon do, and the fields that it reports."""
    exchange = exchange_of(protocol, body_with(protocol, fields))
    asks = [repr(replace(ask, ignored_fields=())) for ask in exchange.parsed.asks]
    for mark in exchange.parsed.asks[0].images:
        asks = [ask.replace(mark, "image") for ask in asks]
    stores = protocol == "responses" and exchange.whole()["store"]
    done = exchange.parsed._replace(asks=asks), exchange.keep_alive_s, stores
    return done, exchange.parsed.asks[0].ignored_fields


@pytest.mark.parametrize("protocol", EXCHANGES)
def test_each_published_field_has_an_effect_or_is_refused_or_reported(protocol: str) -> None:
    assert effect(protocol, [])[1] == ()
    for seed in range(sized(6, 20)):
        others = accepted_fields(protocol, Random(seed))
        before, _ = effect(protocol, others)
        for field in sorted({*fields_of(protocol)} - {*others}):
            try:
                after, named = effect(protocol, [*others, field])
            except BadRequest as exc:
                after, named = before, (str(exc), exc.param)
            where = f"seed={seed}: {field} beside {others}"
            assert "expected `" not in str(named), f"{where} needs a valid entry in VALUES"
            assert after != before or field.removeprefix("options.") in str(named), where


def objects(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the objects of a body, except for schemas and arguments, which may have any keys."""
    if isinstance(value, list):
        for item in value:
            yield from objects(item)
    elif isinstance(value, dict):
        yield value
        for name, item in value.items():
            if isinstance(item, list) or name not in (
                "parameters",
                "input_schema",
                "arguments",
                "input",
            ):
                yield from objects(item)


@pytest.mark.parametrize("protocol", BODIES)
def test_an_unknown_field_is_reported_at_any_depth(protocol: str) -> None:
    for seed in range(100):
        random = Random(seed)
        body = deepcopy(BODIES[protocol](*random_conversation(random, [b"png"]), True))
        assert exchange_of(protocol, body).parsed.asks[0].ignored_fields == (), f"seed={seed}"
        changed = random.choice([*objects(body)])
        changed["novel"] = 1
        reported = exchange_of(protocol, body).parsed.asks[0].ignored_fields
        assert [path.split(".")[-1] for path in reported] == ["novel"], f"seed={seed}: {changed}"


WHOLE = {
    "chat": chat.ChatCompletion,
    "text": openai.Completion,
    "responses": responses.Response,
    "anthropic": anthropic.Message,
    "ollama": ollama.ChatResponse,
    "generate": ollama.GenerateResponse,
}
EVENTS = WHOLE | {
    "chat": chat.ChatCompletionChunk,
    "responses": responses.ResponseStreamEvent,
    "anthropic": anthropic.RawMessageStreamEvent,
}
adapter = cache(TypeAdapter)


@cache
def open_responses_events() -> dict[str, type]:
    found = {}
    for name, kind in vars(open_responses).items():
        if name.endswith("StreamingEvent"):
            tags = kind.model_fields["type"].annotation
            found |= dict.fromkeys(get_args(tags) or [tag.value for tag in tags], kind)
    return found


def validate(kind: Any, value: dict[str, Any]) -> None:
    adapter(kind).validate_json(json.dumps(value), strict=True)


def validate_event(protocol: str, event: dict[str, Any]) -> None:
    if protocol == "text":  # OpenAI has no type for these chunks, and sends null there, too
        for choice in event["choices"]:
            choice["finish_reason"] = choice["finish_reason"] or "stop"
    validate(EVENTS[protocol], event)
    if protocol == "responses":
        if "response" in event:  # OpenAI requires the schema, and Open Responses only allows null
            event["response"]["text"]["format"]["schema"] = None
        validate(open_responses_events()[event["type"]], event)


def events_of(stream: bytes) -> list[dict[str, Any]]:
    lines = (line.removeprefix(b"data: ") for line in stream.splitlines())
    return [json.loads(line) for line in lines if line.startswith(b"{")]


def random_answer(ask, random: Random) -> Iterator[Any]:
    yield Admitted(12, {"temperature": 0.25})
    yield from [Reasoning("Hm.")] * (random.randrange(3) if ask.messages else 0)
    for _ in range(random.randrange(3)):
        if ask.logprobs is not None:
            top = Logprob("a", -1.5, (97,))
            yield TextDelta("", (replace(top, top=(top,) * ask.logprobs),))
        yield TextDelta("a")
    calls = random.randrange(3) if ask.tools else 0
    for index in range(calls):
        yield from (CallBegun(index, f"id{index}", "f"), Arguments(index, '{"x": 1}'))
    reason = "tool_calls" if calls else random.choice(["stop", "length"])
    yield Done(finish_reason=reason, ignored_fields=("novel",), **COUNTS)


@pytest.mark.parametrize("protocol", EXCHANGES)
def test_answers_and_their_events_have_the_published_types(protocol: str) -> None:
    for seed in range(25):
        random = Random(seed)
        exchange = exchange_of(protocol, body_with(protocol, accepted_fields(protocol, random)))
        pieces = [piece for ask in exchange.parsed.asks for piece in random_answer(ask, random)]
        stream = b"".join(map(exchange.take, pieces)) + exchange.end()
        for event in events_of(stream):
            validate_event(protocol, event)
        validate(WHOLE[protocol], whole := exchange.whole())
        assert b'["novel"]' in stream, f"seed={seed}"
        assert (whole.get("x_coeld") or whole["usage"]["x_coeld"])["ignored_fields"] == ("novel",)
        if protocol == "responses":
            assert whole["temperature"] == 0.25


def test_failures_in_a_stream_have_the_published_types() -> None:
    def broken(protocol: str) -> list[dict[str, Any]]:
        return events_of(exchange_of(protocol, BASE[protocol]).broken(EngineGone("It died.")))

    created, failed = broken("responses")
    validate_event("responses", created)
    validate_event("responses", failed)
    validate(openai.ErrorObject, broken("chat")[0]["error"])
    validate(anthropic.ErrorResponse, *broken("anthropic"))
    assert broken("ollama") == [{"error": "It died."}]
