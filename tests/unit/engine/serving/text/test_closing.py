"""Structured output and required calls stay valid when the model loops or slips."""

import json
import re
from random import Random
from typing import Any

import numpy as np
import pytest
from jsonschema import validate
from msgspec.structs import replace

from coeld.engine.core.sampler import Sampler
from coeld.engine.serving.text.call_mask import CallMask
from coeld.engine.serving.text.masks import Mask
from coeld.wire.requests import OutputFormat
from lab.sizes import sized
from tests.harness.chat_models import NAMES, CollectedAnswer, generated
from tests.harness.chat_requests import ASK, INTEGER, STRING, formed, object_of, offering
from tests.harness.interrupted_answers import check_cuts
from tests.harness.tool_calls import LS, SHELL, TEXTS, printed, random_calls, slipped


def list_of(items: dict) -> dict:
    return {"type": "array", "items": items}


def insisting(text, ask, *outputs: str, seen: list | None = None) -> CollectedAnswer:
    """The answer of a model that is sure of each output in turn, and then of its end. It turns to
    the next when it has been overruled. `seen` collects its logits."""
    plans, random = [text.tokens(one) for one in outputs], np.random.default_rng(0)
    noise, overruled = random.random(text.manifest.shape.vocab, np.float32), False
    for mark in "\"'}]),":
        noise[text.tokens(mark)] += 1

    def step(sampler: Sampler) -> int:
        nonlocal overruled
        wanted, logits = plans[0][0] if plans[0] else text.eos_tokens[-1], noise.copy()
        logits[wanted] = 20
        if seen is not None:
            seen.append(logits)
        token = sampler.choose(logits)
        if token == wanted:
            del plans[0][:1]
        elif plans[1:] and not overruled:
            del plans[0]
        overruled = token != wanted
        return token

    return generated(text, replace(ask, max_tokens=ask.max_tokens or 1200), step)


def required(text, ask, output: str) -> tuple[Any, str]:
    """The request with a required call, and the output without what its prompt then has."""
    if text.dialect.forced_opening:
        output = output.removeprefix(text.dialect.openers[0]).removeprefix("[")
    return replace(ask, tool_choice="required"), output


@pytest.mark.parametrize(
    ("schema", "items"),
    [
        (STRING, ["honey", "hive"]),
        (STRING, ['a "]}', "Küche 🙂"]),
        (INTEGER, [1234]),
        (list_of(INTEGER), [[1, 2], [3]]),
        (object_of("n", n=INTEGER, tags=list_of(STRING)), [{"n": 41, "tags": ["a", "b"]}]),
    ],
)
def test_a_list_that_loops_is_closed_after_a_whole_item(family, schema, items: list) -> None:
    ask = formed(object_of("all", "age", all=list_of(schema), age=INTEGER))
    loop = json.dumps({"all": items * 99}, ensure_ascii=False)
    heard = insisting(family("granite"), ask, loop, ', "age": 41}')
    value = json.loads(heard.text)
    assert (heard.reason, heard.done["repeats"], value["age"]) == ("stop", True, 41)
    assert value["all"] == (items * 98)[: len(value["all"])]


@pytest.mark.parametrize(
    ("schema", "start", "passage"),
    [
        (STRING, '"', "a [b "),
        (STRING, '"', '\\"'),
        (STRING | {"pattern": r"^[\]0-9]+$"}, '"', "1]"),
        (object_of("a", "b", a=INTEGER, b={"enum": ["on", "off"]}), '{"a": ', "1"),
        ({}, "{", '"a": 1, '),
        ({}, "", '{"a": '),
        (object_of("a", a={"anyOf": [{"$ref": "#"}, {"type": "null"}]}), "", '{"a": '),
    ],
)
def test_any_value_that_loops_is_closed(family, schema: dict, start: str, passage: str) -> None:
    heard = insisting(family("granite"), formed(schema), start + passage * 400, "")
    validate(json.loads(heard.text), schema)
    assert (heard.reason, heard.done["repeats"]) == ("stop", True)


def test_a_second_loop_closes_all_and_another_coordinator_does_the_same(family) -> None:
    text, seen, loop = family("granite"), [], "a b " * 200
    ask = formed(object_of("a", "b", a=list_of(STRING), b=STRING))
    heard = insisting(text, ask, '{"a": ["' + loop, *[', "' + loop] * 9, seen=seen)
    value = json.loads(heard.text)
    assert (len(value["a"]), [*value], heard.done["repeats"]) == (2, ["a", "b"], True)
    sampled = replace(ask, temperature=0.01, seed=1, repetition_penalty=1)
    for every in len(seen) - 164, len(seen) - 4:
        assert check_cuts(text, sampled, seen.__getitem__, every)[0] == heard.text


def test_other_loops_are_cut_off(family) -> None:
    text, loop = family("qwen"), "a b " * 200
    call = printed(text, [("run", {"command": loop})])
    for ask, output in (
        (replace(ASK, form=OutputFormat(kind="regex", value="[ab ]+")), loop),
        (formed(STRING | {"pattern": "^[ab ]+c$"}), f'"{loop}'),
        (SHELL, call),
        (replace(SHELL, form=formed({}).form), call),
    ):
        heard = insisting(text, ask, output)
        assert (heard.calls, heard.reason, heard.done["repeats"]) == ([], "length", True)


@pytest.mark.parametrize("name", NAMES)
def test_a_required_call_that_loops_is_delivered_once(family, name: str) -> None:
    text, schema = family(name), object_of("command", command=STRING)
    output = printed(text, [("run", {"command": "a < b " * 200})])
    ask = replace(offering(schema), parallel_calls=False)
    heard = insisting(text, *required(text, ask, output))
    ((_, arguments),) = heard.calls
    assert arguments["command"].startswith("a < b a < b")
    assert heard.done["repeats"]
    if text.dialect.parallel and text.knows_tools:
        heard = insisting(text, *required(text, SHELL, printed(text, LS * 30)))
        assert (heard.calls, heard.done["repeats"]) == (LS, True)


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
def test_mending_delivers_a_required_call_whenever_the_plain_grammar_does(
    family, monkeypatch, name: str, count: int
) -> None:
    text, delivered = family(name), 0
    for seed in range(count):
        random = Random(f"{name} {seed}")
        ask, calls = random_calls(random, text, TEXTS)
        ask, output = required(text, ask, slipped(random, text, calls))
        heard = insisting(text, ask, output)
        for _, arguments in heard.calls:
            validate(arguments, ask.tools[0].parameters)
        delivered += bool(heard.calls)
        if not heard.calls:
            with monkeypatch.context() as patch:
                patch.setattr(CallMask, "forbid", Mask.forbid)
                assert not insisting(text, ask, output).calls, f"seed={seed}: {output!r}"
    assert delivered >= count / 2


@pytest.mark.parametrize("loop", [" ", "\t", "1,  "])
def test_an_object_with_spaces_that_loops_is_closed(family, loop: str) -> None:
    heard = insisting(family("granite"), formed({}), '{ "a": [ ' + loop * 2000, "}")
    assert (heard.reason, [*json.loads(heard.text)]) == ("stop", ["a"])
    assert not re.search(r"\s{25}", heard.text)
