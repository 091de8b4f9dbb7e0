"""An answer that another coordinator takes over at any token has the same output. No model runs:
the logits are scripted, or drawn from the position."""

from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.core.sampler import Sampler
from coeld.wire.requests import OutputFormat
from tests.harness.chat_models import FAMILIES, closing_bias
from tests.harness.chat_requests import ASK, INTEGER, STRING, object_of, offering
from tests.harness.interrupted_answers import check_cuts
from tests.harness.seeds import seeds
from tests.harness.tool_calls import TEXTS, printed, random_calls, slipped, written

SCHEMA = object_of("a", "b", a=STRING, b=INTEGER)
SAMPLED = replace(ASK, temperature=1.0, seed=3, max_tokens=40, frequency_penalty=0.5)
ASKS = {
    "reasoning": ("qwen-thinking", SAMPLED),
    "whole": ("qwen-thinking", replace(SAMPLED, stream=False, stop=("e a",))),
    "schema": ("qwen", replace(SAMPLED, form=OutputFormat(kind="json_schema", value=SCHEMA))),
    "call": ("qwen", replace(SAMPLED, tools=offering(SCHEMA).tools, tool_choice="required")),
    "echo": ("qwen", replace(SAMPLED, messages=None, prompt="One two", echo=True, logprobs=2)),
}


@pytest.mark.parametrize("kind", ASKS)
def test_a_sampled_answer_goes_on_with_the_same_output(family, monkeypatch, kind) -> None:
    monkeypatch.setattr("coeld.engine.serving.answer.REPORT_S", 0)
    name, ask = ASKS[kind]
    text = family(name)

    def logits(position: int) -> np.ndarray:
        return np.random.default_rng(position).random(text.manifest.shape.vocab, np.float32)

    bias = closing_bias(text, 8) if kind in ("schema", "call") else {}
    ask = replace(ask, logit_bias=bias, max_tokens=120 if bias else 40)
    content, reasoning, arguments, *_ = check_cuts(text, ask, logits, every=7)
    assert {"reasoning": reasoning, "whole": reasoning, "call": arguments}.get(kind, content)


@pytest.mark.parametrize("name", FAMILIES)
@pytest.mark.parametrize("seed", seeds(range(9), quick=1, usual=2))
def test_a_mended_call_is_mended_again(family, monkeypatch, name, seed) -> None:
    text, random, seen, choose = family(name), Random(f"{name} {seed}"), [], Sampler.choose
    ask, calls = random_calls(random, text, TEXTS)
    with monkeypatch.context() as patch:
        patch.setattr(Sampler, "choose", lambda self, row: seen.append(row) or choose(self, row))
        written(text, ask, slipped(random, text, calls), printed(text, calls))
    greedy = replace(ask, temperature=0, repetition_penalty=1)
    check_cuts(text, greedy, seen.__getitem__, every=1 + len(seen) // 4)
