"""Every route that generates text takes `cache_salt`."""

import pytest

from coeld.agent.api.llamacpp.request import parse_completion, parse_infill
from coeld.errors import BadRequest
from coeld.wire.conversations import digests
from coeld.wire.requests import GenerationRequest, Message
from tests.harness.protocols import exchange_of

CHAT = {"messages": [{"role": "user", "content": "Hi"}]}
ROUTES = {
    "chat": lambda salt: exchange_of("chat", CHAT | salt).parsed,
    "text": lambda salt: exchange_of("text", {"prompt": ["a", "b"], "n": 2} | salt).parsed,
    "responses": lambda salt: exchange_of("responses", {"input": "Hi"} | salt).parsed,
    "anthropic": lambda salt: exchange_of("anthropic", CHAT | {"max_tokens": 5} | salt).parsed,
    "ollama": lambda salt: exchange_of("ollama", CHAT | salt).parsed,
    "ollama's options": lambda salt: exchange_of("ollama", CHAT | {"options": salt}).parsed,
    "generate": lambda salt: exchange_of("generate", {"prompt": "Hi"} | salt).parsed,
    "completion": lambda salt: parse_completion({"prompt": "Hi"} | salt)[0],
    "infill": lambda salt: parse_infill({"input_prefix": "a", "input_suffix": "b"} | salt)[0],
}


@pytest.mark.parametrize("route", ROUTES)
def test_a_salt_reaches_the_engine_and_must_be_a_short_string(route: str) -> None:
    for given, salt in ("alice", "alice"), ("", ""), (None, ""):
        asks = ROUTES[route]({"cache_salt": given}).asks
        assert {(ask.cache_salt, ask.ignored_fields) for ask in asks} == {(salt, ())}
    for bad in 7, ["alice"], "a" * 1025:
        with pytest.raises(BadRequest, match="cache_salt"):
            ROUTES[route]({"cache_salt": bad})


def test_a_salt_changes_the_name_of_a_conversation() -> None:
    messages = (Message(role="user", content="Hi"),)
    asks = [GenerationRequest(messages=messages, cache_salt=salt) for salt in ("", "a", "b")]
    assert len({digest for ask in asks for digest in digests(ask)}) == 3
