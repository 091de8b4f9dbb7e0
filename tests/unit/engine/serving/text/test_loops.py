"""Structured output and calls are cut off when the model loops, and never change when it slips."""

import json
from random import Random
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.core.repetition import REPEATED_TOKENS
from coeld.engine.core.sampler import Sampler
from lab.sizes import sized
from tests.harness.chat_models import NAMES, CollectedAnswer, generated
from tests.harness.chat_requests import INTEGER, STRING, formed, object_of
from tests.harness.interrupted_answers import check_cuts, writing
from tests.harness.tool_calls import LS, SHELL, TEXTS, printed, random_calls, slipped, written


def list_of(items: dict) -> dict:
    return {"type": "array", "items": items}


def insisting(text, ask, output: str) -> CollectedAnswer:
    """The answer of a model that is sure of its output, and then of its end."""
    plan, random = text.tokens(output), np.random.default_rng(0)
    noise = random.random(text.manifest.shape.vocab, np.float32)
    for mark in "\"'}]),":
        noise[text.tokens(mark)] += 1

    def step(sampler: Sampler) -> int:
        wanted, logits = plan[0] if plan else text.eos_tokens[-1], noise.copy()
        logits[wanted] = 20
        token = sampler.choose(logits)
        if token == wanted:
            del plan[:1]
        return token

    return generated(text, replace(ask, max_tokens=ask.max_tokens or 1200), step)


def required(text, ask, output: str) -> tuple[Any, str]:
    """The request with a required call, and the output without what its prompt then has."""
    if text.dialect.forced_opening:
        output = output.removeprefix(text.dialect.openers[0]).removeprefix("[")
    return replace(ask, tool_choice="required"), output


@pytest.mark.parametrize(
    ("schema", "start", "passage"),
    [
        (object_of("all", "age", all=list_of(INTEGER), age=INTEGER), '{"all": [', "0, "),
        (STRING, '"', "a [b "),
        ({}, "{", '"a": 1, '),
    ],
)
def test_a_value_that_loops_is_cut_off_and_not_closed(family, schema, start, passage) -> None:
    loop = start + passage * 600
    heard = insisting(family("granite"), formed(schema), loop)
    assert (heard.reason, heard.done["repeats"]) == ("length", True)
    assert loop.startswith(heard.text)
    assert 0 < heard.done["completion_tokens"] - REPEATED_TOKENS < 20


def test_another_coordinator_cuts_a_loop_at_the_same_token(family) -> None:
    text, ask = family("granite"), replace(formed(STRING), temperature=0, repetition_penalty=1)
    *_, done = check_cuts(text, ask, writing(text, '"' + "a b " * 600), every=900)
    assert (done.finish_reason, done.repeats) == ("length", True)


@pytest.mark.parametrize("choice", ["auto", "required"])
@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=() if one == "qwen" else pytest.mark.slow) for one in NAMES]
)
def test_an_answer_that_loops_has_no_calls(family, name: str, choice: str) -> None:
    text, ask = family(name), replace(SHELL, parallel_calls=True)
    loops = [[*LS * text.dialect.parallel, ("run", {"command": "a < b " * 600})]]
    for calls in [*loops, LS * 150] if text.dialect.parallel else loops:
        output = printed(text, calls)
        heard = insisting(
            text, *(required(text, ask, output) if choice != "auto" else (ask, output))
        )
        assert (heard.calls, heard.reason, heard.done["repeats"]) == ([], "length", True)


@pytest.mark.parametrize("choice", ["auto", "required"])
def test_a_value_of_the_wrong_type_is_left_to_the_grammar(family, choice: str) -> None:
    text, head = family("smollm2"), '<tool_call>{"name":"run","arguments'
    ask = replace(SHELL, tool_choice=choice, parallel_calls=False, max_tokens=60)
    pieces = head, '"', ":", json.dumps(LS[0][1]), "}</tool_call>"
    meant = iter([*(one for piece in pieces for one in text.tokens(piece)), text.eos_tokens[-1]])

    def step(sampler: Sampler) -> int:
        logits, token = np.zeros(text.manifest.shape.vocab, np.float32), next(meant)
        logits[token] = 19
        if [token] == text.tokens(":"):
            logits[text.tokens(':"')] = 20
        return sampler.choose(logits)

    assert generated(text, ask, step).calls == LS


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("count", [2, pytest.param(sized(10, 30), marks=pytest.mark.slow)])
def test_a_required_call_is_read_as_it_was_meant_or_not_at_all(family, name, count: int) -> None:
    text = family(name)
    for seed in range(count):
        random = Random(f"{name} {seed}")
        ask, calls = random_calls(random, text, TEXTS)
        ask, output = required(text, ask, slipped(random, text, calls))
        _, meant = required(text, ask, printed(text, calls))
        heard = written(text, replace(ask, parallel_calls=True), output, meant)
        outcome = heard.calls, heard.reason, heard.done["incomplete_call"]
        assert outcome in [(calls, "tool_calls", False), ([], "length", True)], f"seed={seed}"


@pytest.mark.parametrize("name", ["qwen", "granite"])
@pytest.mark.parametrize(("right", "wrong"), [("ls", 'rm -r "old"'), ('"x"', '"x')])
def test_a_required_call_with_a_broken_string_is_withheld(family, name, right, wrong) -> None:
    text = family(name)
    heard = insisting(text, *required(text, SHELL, printed(text, LS).replace(right, wrong)))
    assert (heard.calls, heard.reason, heard.done["incomplete_call"]) == ([], "length", True)


def test_a_model_that_wants_no_call_still_makes_a_required_one(family) -> None:
    text = family("qwen")
    plan, so_far = [*text.tokens(printed(text, LS)), text.eos_tokens[-1]], list[int]()

    def step(sampler: Sampler) -> int:
        logits = np.zeros(text.manifest.shape.vocab, np.float32)
        logits[plan.pop(0)] = 19
        if text.decode(so_far) in text.dialect.openers[0]:
            logits[text.eos_tokens[-1]] = 20
        so_far.append(sampler.choose(logits))
        return so_far[-1]

    assert generated(text, replace(SHELL, tool_choice="required"), step).calls == LS
