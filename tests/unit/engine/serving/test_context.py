"""How long a request may be, and what people are told whose request is longer."""

from types import SimpleNamespace

import pytest

from coeld.agent.api.openai.answer import usage
from coeld.engine.serving import budget
from coeld.engine.serving.budget import SHARED_TOKENS_MAX, context_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import ContextTooLong, Overloaded
from coeld.host.memory import MemoryReading
from coeld.sizing.facts import LayerCache, ModelDemand
from coeld.ui.commands.ask import show
from coeld.wire.requests import GenerationRequest
from lab.engines.span_devices import PROMPT, A, B, gathered
from tests.harness.chat_models import generated


def model(context_max: int) -> ModelDemand:
    caches = (LayerCache(1, 1000, 0, 0, 64),)
    return ModelDemand("0" * 64, "m", 1, 1, 1, 1, caches=caches, context_max=context_max)


def options(context_tokens: int = 0, kv_cache_bits: int = 16) -> SimpleNamespace:
    return SimpleNamespace(**locals(), budget_mb=0)


def with_memory(monkeypatch, size: int) -> None:
    monkeypatch.setattr(budget, "read_memory", lambda: MemoryReading(size, size, 0, False))


@pytest.mark.parametrize(
    ("context_max", "setting", "memory_bytes", "tokens", "says"),
    [
        (8192, 0, 10**9, 8192, "the model's own limit: shorten the prompt."),
        (8192, 8192, 10**9, 8192, "the model's own limit: shorten the prompt."),
        (8192, 32768, 10**9, 8192, "context_tokens = 32768 cannot raise: shorten the prompt."),
        (8192, 2048, 10**9, 2048, "raise the setting (the model's own limit is 8192)"),
        (100_000, 0, 40_000_000, 10_000, "for which the devices have memory"),
        (100_000, 0, 1000, 2048, "for which the devices have memory"),
        (100_000, 50_000, 1000, 50_000, "raise the setting"),
        (1 << 20, 0, 10**12, SHARED_TOKENS_MAX, "or set engine.context_tokens (the model's own"),
        (1 << 20, 0, 1000, 2048, "add a device (the model's own limit is 1048576)"),
    ],
)
def test_a_prompt_that_is_too_long_is_told_whose_limit_that_is(
    monkeypatch, context_max: int, setting: int, memory_bytes: int, tokens: int, says: str
) -> None:
    with_memory(monkeypatch, memory_bytes)
    context = context_of(model(context_max), options(setting), None)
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


def test_the_layout_decides_unless_the_setting_does(monkeypatch) -> None:
    with_memory(monkeypatch, 1000)
    layout = SimpleNamespace(context_tokens=(30_000, 50_000))
    each = options(), options(kv_cache_bits=8), options(90_000), options(100)
    found = [context_of(model(100_000), one, layout).tokens for one in each]
    assert found == [30_000, 50_000, 90_000, 100]


def test_a_device_computes_for_others_without_its_tokenizer(device, expected) -> None:
    asked, other = gathered([device(A), device(B, lazy_text=True)])
    assert (asked.answer(), other.model.text.loaded) == (expected, False)
    other.model.load_text()
    assert other.model.text.decode(PROMPT) == asked.model.text.decode(PROMPT)


def test_the_tokenizer_is_not_loaded_into_memory_that_requests_hold(device, monkeypatch) -> None:
    busy = device(A, lazy_text=True)
    busy.until(busy.submit(), 1)
    monkeypatch.setattr(
        "coeld.engine.serving.open_model.read_memory", lambda: MemoryReading(1, 1, 0, False)
    )
    with pytest.raises(Overloaded, match="tokenizer"):
        busy.model.load_text()
    busy.finish()
    busy.model.load_text()


@pytest.mark.parametrize(("memory_gb", "waits"), [(8, True), (2, False)])
def test_it_is_loaded_before_the_weights_if_it_would_not_fit_after(monkeypatch, memory_gb, waits):
    with_memory(monkeypatch, memory_gb * 10**9)
    gemma = SimpleNamespace(weights_bytes=14 * 10**9, shape=SimpleNamespace(vocab=262_144))
    assert budget.tokenizer_can_wait(gemma, options()) == waits


@pytest.mark.parametrize(
    ("context_max", "setting", "is_advised"), [(64, 0, False), (64, 128, False), (128, 64, True)]
)
def test_coeld_ask_advises_the_setting_only_if_that_ended_the_answer(
    tiny, tiny_store, tmp_path, capsys, context_max: int, setting: int, is_advised: bool
) -> None:
    context = context_of(model(context_max), options(setting), None)
    ask = GenerationRequest(prompt=list(range(3, 63)))
    done = generated(ModelText(tiny, tiny_store), ask, lambda _: 70, context).events[-1]
    chunk = {"choices": [{"finish_reason": done.finish_reason}], "usage": usage([done])}
    show(iter([chunk]), [], tmp_path, None)
    said = capsys.readouterr().err
    assert ("It holds 64 tokens" in said, "raise the setting" in said) == (True, is_advised)
