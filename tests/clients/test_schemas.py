"""On every API, streamed or whole, SmolLM2's output matches its schema or is reported."""

import json
from typing import Any

import pytest
import requests

from tests.conftest import REAL_MODEL

pytestmark = [pytest.mark.model, pytest.mark.swarm]
MESSAGES = [{"role": "user", "content": "Hi"}]
TWICE = {"type": "array", "items": {"const": 1}, "minItems": 2, "maxItems": 2, "uniqueItems": True}
"""The grammar allows only [1, 1], which is invalid."""
FORMAT = {"type": "json_schema", "name": "v", "schema": TWICE}
FORMATS = {
    "/v1/chat/completions": {
        "messages": MESSAGES,
        "response_format": {"type": "json_schema", "json_schema": {"name": "v", "schema": TWICE}},
    },
    "/v1/completions": {"prompt": "Hi", "json_schema": TWICE},
    "/v1/responses": {"input": MESSAGES, "text": {"format": FORMAT}},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 20, "output_config": {"format": FORMAT}},
    "/api/chat": {"messages": MESSAGES, "format": TWICE},
    "/api/generate": {"prompt": "Hi", "format": TWICE},
    "/completion": {"prompt": "Hi", "json_schema": TWICE},
}
ENDS = '"finish_reason":"stop"', "response.completed", "end_turn", '"done":true', '"stop":true'
ARGUMENTS = {"type": "object", "properties": {"v": TWICE}, "required": ["v"]}
FUNCTION = {"name": "f", "parameters": ARGUMENTS}
CALLS = {
    "/v1/chat/completions": (
        {"messages": MESSAGES, "tools": [{"type": "function", "function": FUNCTION}]},
        "required",
        '"finish_reason":"length"',
    ),
    "/v1/responses": (
        {"input": MESSAGES, "tools": [{"type": "function", **FUNCTION}]},
        "required",
        '"status":"incomplete"',
    ),
    "/v1/messages": (
        {
            "messages": MESSAGES,
            "max_tokens": 60,
            "tools": [{"name": "f", "input_schema": ARGUMENTS}],
        },
        {"type": "any"},
        '"stop_reason":"max_tokens"',
    ),
}
"""Each has a body, the choice that requires a call, and what reports a cut. Ollama's API cannot
require a call."""


def post(url: str, body: dict[str, Any], **more: Any) -> requests.Response:
    return requests.post(url, json={"model": REAL_MODEL} | body | more, timeout=120)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", FORMATS)
def test_an_answer_that_violates_its_schema_is_an_error(url: str, path: str, stream: bool) -> None:
    reply = post(url + path, FORMATS[path], stream=stream)
    assert reply.status_code == (200 if stream else 400)
    assert "does not match the schema: at $, [1, 1] has non-unique elements" in reply.text
    assert not [end for end in ENDS if end in reply.text]


@pytest.mark.parametrize("stream", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("path", CALLS)
def test_a_call_that_violates_its_schema_is_withheld(url: str, path: str, stream: bool) -> None:
    body, choice, cut = CALLS[path]
    reply = post(url + path, body, tool_choice=choice, temperature=0, stream=stream)
    assert cut in reply.text
    assert '"incomplete_call":true' in reply.text
    assert "[1," not in reply.text


@pytest.mark.parametrize("question", ["Who wrote Hamlet?", "What is the capital of France?"])
def test_json_without_a_schema_has_content_on_one_line(url: str, question: str) -> None:
    body = {"messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": 12}
    reply = post(f"{url}/v1/chat/completions", body, response_format={"type": "json_object"})
    text = reply.json()["choices"][0]["message"]["content"]
    assert text.startswith('{"'), text
    assert json.JSONDecoder().raw_decode(text[1:])[0]
    assert "\n" not in text
