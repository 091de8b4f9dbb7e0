"""Follows request fields from a protocol's body to the model's prompt and output."""

from random import Random

import numpy as np
import pytest

from coeld.engine.serving.answer import request_for
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.sampling_defaults import sampling_of
from coeld.engine.serving.text.prompts import prompt_of
from coeld.errors import BadRequest
from coeld.store.store import Store
from lab.engines.span_devices import CHAIN, A, B, C, D, gathered, random_tokens, routed
from tests.harness.chat_models import CONTEXT, CollectedAnswer, derived, scripted, turns
from tests.harness.protocols import exchange_of

HELLO = {"role": "user", "content": "Hello"}
PDF = {"role": "user", "content": [{"type": "file"}]}


def chat(*messages, **fields):
    return exchange_of("chat", {"messages": messages or [HELLO], **fields}).parsed.asks[0]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "hallZigbeemore text"),
        ({"stop": "<done>"}, "hallZigbee"),
        ({"stop": "bee<done>m"}, "hallZig"),
        ({"stop": ">"}, "hallZigbeemore text"),
        ({"stop": "<done>", "skip_special_tokens": False}, "<room>hall</room>Zigbee"),
    ],
)
def test_special_tokens_can_stop_an_answer_and_be_shown(family, tmp_path, fields, expected) -> None:
    text = derived(family("qwen"), Store(tmp_path), turns(), ["<room>", "</room>", "<done>"])
    for ask in chat(**fields), *exchange_of("text", {"prompt": "Hi", **fields}).parsed.asks:
        assert scripted(text, ask, "<room>hall</room>Zigbee<done>more text").text == expected


def test_only_ollamas_routes_apply_the_temperature_last_by_default() -> None:
    def is_last(protocol: str, **fields) -> bool:
        (ask,) = exchange_of(protocol, {"messages": [HELLO], **fields}).parsed.asks
        return sampling_of(ask, {}).temperature_last

    assert (is_last("ollama"), is_last("chat")) == (True, False)
    assert not is_last("ollama", options={"temperature_last": False})
    assert is_last("chat", temperature_last=True)


def test_the_model_sees_the_names_of_users(family) -> None:
    ask = chat(HELLO | {"name": "Bo"}, HELLO | {"name": "Ines"})
    assert "<user>Bo: Hello<user>Ines: Hello" in prompt_of(family("qwen"), ask)


@pytest.mark.parametrize(
    ("fields", "ignored", "omitted"),
    [
        ({"messages": [PDF, HELLO]}, (), 1),
        ({"messages": [{"role": "assistant", "name": "Al"}, HELLO]}, ("messages[].name",), 0),
        ({"temprature": 0}, ("temprature",), 0),
        ({"reasoning_effort": "high"}, ("reasoning_effort",), 0),
        ({"chat_template_kwargs": {"mood": 1}}, ("chat_template_kwargs",), 0),
    ],
)
def test_what_has_no_effect_is_reported_or_refused_if_strict(
    family, fields, ignored, omitted
) -> None:
    done = scripted(family("llama"), chat(**fields), "Hi").done
    assert (done["ignored_fields"], done["omitted_attachments"]) == (ignored, omitted)
    with pytest.raises(BadRequest, match="strict"):
        scripted(family("llama"), chat(**fields, x_coeld={"strict": True}), "Hi")


def test_a_strict_request_may_use_what_the_template_has(family) -> None:
    fields = {"reasoning_effort": "high", "chat_template_kwargs": {"enable_thinking": True}}
    ask = chat(**fields, user="me", store=False, x_coeld={"strict": True})
    assert scripted(family("minicpm"), ask, "Hi").text == "Hi"


def echoed(asked, prompt, **fields) -> dict:
    body = {"prompt": prompt, "echo": True, "temperature": 0, "max_tokens": 1} | fields
    exchange, answer = exchange_of("text", body), CollectedAnswer()
    (ask,) = exchange.parsed.asks
    asked.scheduler.submit(request_for(ask, {}, asked.model.text, CONTEXT, 0.05, answer, answer))
    asked.finish()
    for event in answer.events:
        exchange.take(event)
    return exchange.whole()["choices"][0]


@pytest.mark.parametrize("layout", ["alone", "pipeline", "group"])
def test_echo_scores_the_prompt_as_a_fresh_pass_does(device, layout: str) -> None:
    devices, alone = [device(node) for node in (A, B, C)], device(D).model
    route = CHAIN * (layout == "pipeline")
    asked, *_ = gathered(devices) if layout == "group" else routed(devices, route)
    asked.scheduler.speculate = True
    tokens = random_tokens(Random(0), 50) * 6
    for length, most in (300, 1), (300, 0), (70, 5), (1, 1), (1, 0):
        prompt = tokens[:length]
        logits = logits_of(alone, prompt, range(length)).astype(np.float64)
        expected = logits - np.log(np.exp(logits).sum(1, keepdims=True))
        found = echoed(asked, prompt, logprobs=3, max_tokens=most, ignore_eos=True)["logprobs"]
        first, *scores = found["token_logprobs"]
        assert (first, found["top_logprobs"][0], len(scores)) == (None, None, length - 1 + most)
        of_prompt = expected[range(length - 1), prompt[1:]]
        assert scores[: length - 1] == pytest.approx(of_prompt, abs=1e-5)
        best = [max(top.values()) for top in found["top_logprobs"][1 : length + 1]]
        assert best == pytest.approx(expected.max(1)[: len(best)], abs=1e-5)


def test_echo_begins_with_the_prompt_and_scores_an_end_token(device) -> None:
    asked, prompt = device(A), "Hello there"
    text = asked.model.text
    assert echoed(asked, prompt)["text"] == prompt + echoed(asked, prompt, echo=False)["text"]
    ended = echoed(asked, prompt, logprobs=1, logit_bias={text.eos_tokens[0]: 100})
    assert (ended["text"], ended["finish_reason"]) == (prompt, "stop")
    assert ended["logprobs"]["text_offset"][len(text.encode(prompt)) :] == [len(prompt)]
