"""At its budget, reasoning is closed as the template closes it, and the answer follows."""

import json
from collections.abc import Iterator
from itertools import chain, cycle

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.serving.answer import request_for
from coeld.engine.serving.text.efforts import budget_of
from coeld.engine.serving.text.reasoning_budget import DEFAULT_MESSAGE
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message, OutputFormat
from tests.harness import interrupted_answers
from tests.harness.chat_models import (
    CONTEXT,
    QWEN,
    REASONING_MARKS,
    CollectedAnswer,
    closing_bias,
    derived,
    generated,
    turns,
)
from tests.harness.chat_requests import INTEGER, QUESTION, object_of, offering
from tests.harness.interrupted_answers import check_cuts, writing

ASK = GenerationRequest(messages=(QUESTION,), reasoning_budget_tokens=12, max_tokens=200)
SCHEMA = object_of("a", a=INTEGER)
FORM = OutputFormat(kind="json_schema", value=SCHEMA)
REASONERS = {**REASONING_MARKS, "plain-markers": ("<think>", "</think>"), "qwen4": ("", "</think>")}


def wanting(text: ModelText, token: int) -> np.ndarray:
    logits = np.zeros(text.manifest.shape.vocab, np.float32)
    logits[token] = 1
    return logits


def brooding(
    text: ModelText, ask: GenerationRequest, opening: str, answer: str, thought: str = "so "
) -> tuple[CollectedAnswer, str]:
    """Return the answer, and the whole output, of a model that reasons until it is stopped."""
    thoughts: Iterator[int] = chain(text.tokens(opening), cycle(text.tokens(thought)))
    rest, output = iter([*text.tokens(answer), text.eos_tokens[-1]]), []

    def step(sampler) -> int:
        if sampler.budget.forced(sampler.rules) is not None:
            wanted = 0
        else:
            wanted = next(rest if sampler.budget.is_reached else thoughts)
        output.append(sampler.choose(wanting(text, wanted)))
        return output[-1]

    return generated(text, ask, step), text.decode(output[:-1])


@pytest.mark.parametrize("name", REASONERS)
@pytest.mark.parametrize("budget", [0, 12])
@pytest.mark.parametrize("form", [None, FORM])
def test_the_answer_follows_the_budget(family, name: str, budget: int, form) -> None:
    text, (opening, closing) = family(name), REASONERS[name]
    ask = replace(ASK, reasoning_budget_tokens=budget, form=form)
    heard, output = brooding(text, ask, opening, '{"a": 1}' if name != "gpt-oss" else '{"a":1}')
    assert (json.loads(heard.text), heard.done["reasoning_budget_reached"]) == ({"a": 1}, True)
    thought = output.removeprefix(opening).partition(closing)[0]
    own = thought.removesuffix(DEFAULT_MESSAGE)
    assert (len(text.tokens(own)), heard.reasoning) == (budget, thought.strip())
    assert (own != thought) == (budget > 0)


@pytest.mark.parametrize("form", [None, FORM])
@pytest.mark.parametrize(
    ("fields", "ending"),
    [
        ({"reasoning_budget_message": " Enough."}, " Enough."),
        ({"reasoning_budget_message": ""}, ""),
        ({"reasoning_budget_message": " Now.</think>No."}, " Now."),
        ({"reasoning_budget_message": " <|end_of_text|>!"}, " <|end_of_text|>!"),
        ({"max_tokens": 30}, ""),
    ],
)
def test_the_closing_sentence_can_be_replaced_or_left_out(family, form, fields, ending) -> None:
    heard, _ = brooding(family("qwen3.5"), replace(ASK, form=form, **fields), "", '{"a": 1}', "a")
    assert (heard.reasoning, heard.text) == ("a" * 12 + ending, '{"a": 1}')


@pytest.mark.parametrize("choice", ["auto", "required"])
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("qwen", '<tool_call>\n{"name": "run", "arguments": {"a": 1}}\n</tool_call>'),
        ("qwen3.5", "<tool_call>\n<function=run>\n<parameter=a>\n1\n</parameter>\n</function>"),
        ("gemma", "<|tool_call>call:run{a:1}<tool_call|>"),
        ("gpt-oss", '<|channel|>commentary to=functions.run<|message|>{"a":1}'),
    ],
)
def test_a_call_may_follow(family, name: str, call: str, choice: str) -> None:
    ask = replace(ASK, tools=offering(SCHEMA).tools, tool_choice=choice)
    heard, _ = brooding(family(name), ask, REASONING_MARKS[name][0], call)
    assert (heard.calls, heard.done["reasoning_budget_reached"]) == ([("run", {"a": 1})], True)


def test_the_closing_has_the_line_breaks_of_the_template(family, tmp_path) -> None:
    source = turns("{{ '\\n</think>\\n\\n' if m.reasoning_content }}") + "<think>"
    text = derived(family("qwen"), Store(tmp_path), source, QWEN)
    heard, output = brooding(text, replace(ASK, form=FORM), "", '{"a": 1}')
    assert '\n</think>\n\n{"a"' in output
    assert heard.text == '{"a": 1}'


@pytest.mark.parametrize("form", [None, FORM])
@pytest.mark.parametrize("budget", [1, 2, 3, 4])
def test_a_character_is_finished_first(family, form, budget: int) -> None:
    ask = replace(ASK, reasoning_budget_tokens=budget, form=form)
    heard, _ = brooding(family("qwen3.5"), ask, "", '{"a": 1}', thought="\u5abd")
    assert set(heard.reasoning.removesuffix(DEFAULT_MESSAGE)) == {"\u5abd"}


def test_reasoning_that_loops_is_closed_early_instead_of_cut_off(family) -> None:
    ask = replace(ASK, reasoning_budget_tokens=2000, reasoning_budget_message="", max_tokens=2200)
    heard, _ = brooding(family("qwen3.5"), ask, "", "Bern.")
    assert (heard.text, heard.reason, heard.done["repeats"]) == ("Bern.", "stop", False)
    assert heard.done["completion_tokens"] < 1040


@pytest.mark.parametrize("written", [0, 8, len(DEFAULT_MESSAGE)])
def test_reasoning_that_is_continued_counts(family, written: int) -> None:
    begun = Message(role="assistant", content="", reasoning="so " * 20 + DEFAULT_MESSAGE[:written])
    ask = replace(ASK, messages=(QUESTION, begun), continue_final=True)
    heard, _ = brooding(family("qwen"), ask, "", "Bern.")
    assert (heard.reasoning, heard.text) == (DEFAULT_MESSAGE[written:], "Bern.")


def test_reasoning_within_the_budget_and_the_answer_are_left_alone(family) -> None:
    text = family("qwen")
    wanted = iter([*text.tokens("<think>Hm.</think>" + "It is Bern. " * 5), text.eos_tokens[-1]])
    heard = generated(text, ASK, lambda sampler: sampler.choose(wanting(text, next(wanted))))
    assert (heard.reasoning, heard.text) == ("Hm.", "It is Bern. " * 5)
    assert not heard.done["reasoning_budget_reached"]


def noise(text: ModelText):
    return lambda at: np.random.default_rng(at).random(text.manifest.shape.vocab, np.float32)


@pytest.mark.parametrize("more", [{}, {"form": FORM}, {"logprobs": 1}])
def test_another_coordinator_closes_the_reasoning_at_the_same_token(family, more) -> None:
    text = family("qwen-thinking")
    bias = dict.fromkeys(closing_bias(text, 0), -100.0) if not more.get("form") else {}
    ask = replace(ASK, temperature=1.0, seed=3, max_tokens=30, logit_bias=bias, **more)
    ask = replace(ask, reasoning_budget_message=" OK.")
    content, reasoning, *_, done = check_cuts(text, ask, noise(text), every=2)
    assert all((content, reasoning, done.reasoning_budget_reached))


def test_a_model_that_always_reasons_answers_after_the_smallest_budget(family) -> None:
    ask = GenerationRequest(messages=(QUESTION,), effort="none", repetition_guard=False)
    heard, _ = brooding(family("lfm"), ask, "<think>", "Bern.", thought="a")
    assert (heard.reasoning, heard.text) == ("a" * 128 + DEFAULT_MESSAGE, "Bern.")


@pytest.mark.parametrize(
    ("inherited", "ending"), [("a" * 15, " Enough.</think>Bern."), ("a" * 13 + "</think>", "Bern.")]
)
def test_an_answer_that_was_begun_without_the_budget_is_continued(
    family, inherited: str, ending: str
) -> None:
    """0.5.0 sets no budget for the effort none."""
    text = family("qwen3.5")
    ask = replace(ASK, reasoning_budget_message=" Enough.", temperature=0)
    wanted = writing(text, inherited + ending.replace(" Enough.", "a" * 8))
    events = interrupted_answers.answer(text, ask, wanted, text.tokens(inherited))
    content, reasoning, *_, done = interrupted_answers.output(events)
    assert (content, reasoning) == ("Bern.", ending.rpartition("</think>")[0])
    assert done.reasoning_budget_reached == bool(reasoning)


def test_a_draft_cannot_reason_past_the_budget(family) -> None:
    text, heard = family("qwen-thinking"), CollectedAnswer()
    (word,), (end,) = text.tokens("a"), text.tokens("</think>")
    ask = replace(ASK, reasoning_budget_tokens=3, reasoning_budget_message="", temperature=0)
    request = request_for(ask, {}, text, CONTEXT, 0, heard, heard)
    request.consume(np.stack([wanting(text, word)] * 8), [word] * 7)
    assert request.tokens[len(request.prompt) :] == [word, word, word, end]


@pytest.mark.parametrize(
    ("template", "fields", "budget"),
    [
        ("<think> enable_thinking", {"effort": "low", "effort_is_named": True}, 512),
        ("<think> enable_thinking", {"effort": "medium", "effort_is_named": True}, 2048),
        ("<think> enable_thinking", {"effort": "high", "effort_is_named": True}, None),
        ("<think> enable_thinking", {"effort": "medium"}, None),
        ("<think> reasoning_effort", {"effort": "low", "effort_is_named": True}, None),
        ("<think>", {"effort": "low", "effort_is_named": True, "reasoning_budget_tokens": 9}, 9),
        (
            "<think>",
            {"effort": "low", "effort_is_named": True, "reasoning_budget_tokens": -1},
            None,
        ),
        ("<think>", {}, None),
        ("<think>", {"effort": "none"}, 128),
        ("<think>", {"effort": "none", "reasoning_budget_tokens": -1}, None),
        ("<|channel|> reasoning_effort", {"effort": "none"}, 128),
        ("<think> enable_thinking", {"effort": "none"}, None),
        ("<think> {%- elif thinking %}", {"effort": "none"}, None),
        ("<think> reasoning_effort 'off' 'xhigh'", {"effort": "none"}, None),
    ],
)
def test_an_effort_selects_a_budget_where_the_template_has_no_levels(
    template: str, fields: dict, budget: int | None
) -> None:
    assert budget_of(template, GenerationRequest(**fields)) == budget
