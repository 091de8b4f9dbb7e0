"""A field that is just beyond its limit is refused in a sentence."""

import pytest

from coeld.agent.api.openai.request import parse
from coeld.errors import BadRequest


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
        parse("chat", {"messages": [{"role": "user", "content": "Hi"}], **fields})
