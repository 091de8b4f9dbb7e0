"""How long a request may be, and what people are told whose request is longer."""

from types import SimpleNamespace

import pytest

from coeld.common.errors import ContextTooLong
from coeld.engine.memory.budget import SHARED_TOKENS_MAX, context_of


def model(context_max: int, token_bytes: int = 1000) -> SimpleNamespace:
    shape = SimpleNamespace(context_max=context_max)
    return SimpleNamespace(shape=shape, cached_token_bytes=token_bytes, state_bytes=0)


@pytest.mark.parametrize(
    ("context_max", "setting", "memory_bytes", "tokens", "says"),
    [
        (8192, 0, 10**9, 8192, "the model's own limit: shorten the prompt."),
        (8192, 32768, 10**9, 8192, "the model's own limit: shorten the prompt."),
        (8192, 2048, 10**9, 2048, "raise the setting (the model's own limit is 8192)"),
        (100_000, 0, 40_000_000, 10_000, "for which this device has memory"),
        (100_000, 0, 1000, 2048, "for which this device has memory"),
        (100_000, 50_000, 1000, 50_000, "raise the setting"),
        (1 << 20, 0, 10**12, SHARED_TOKENS_MAX, "the model's own limit"),
    ],
)
def test_a_prompt_that_is_too_long_is_told_whose_limit_that_is(
    context_max: int, setting: int, memory_bytes: int, tokens: int, says: str
) -> None:
    context = context_of(model(context_max), setting, memory_bytes)
    assert context.tokens == tokens
    assert context.room([0] * (tokens - 5), None, "prompt") == 5
    assert context.room([0] * (tokens - 5), 3, "prompt") == 3
    with pytest.raises(ContextTooLong) as caught:
        context.room([0] * (tokens + 1), None, "messages")
    text = str(caught.value)
    assert says in text
    assert f"{tokens + 1} tokens and exceeds the available context size of {tokens} tokens" in text
    assert "context_length_exceeded" in text, "LangChain looks for it, LiteLLM for the sentence"
    assert caught.value.param == "messages"
