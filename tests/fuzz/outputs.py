"""What a model may write: right and damaged calls in every notation, and the checks of parsers."""

import json
import re
from contextlib import suppress
from itertools import groupby, pairwise

import numpy as np
from hypothesis import strategies as st

from coeld.engine.serving.text import dialects
from coeld.engine.serving.text.dialects import MARKS, Dialect, Expected, Thoughts
from coeld.engine.serving.text.output_parser import OutputParser
from coeld.engine.serving.text.schemas import enforceable_tool
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.store.capabilities import THINKING
from coeld.wire.requests import GenerationRequest, Message, OutputFormat, Tool
from tests.fuzz.grammars import KEYS, SCHEMAS, TEXTS, VALUES, damaged, mostly, pick, record
from tests.fuzz.server import strict_json
from tests.harness.chat_models import generated

DIALECTS = {name: one for name, one in vars(dialects).items() if isinstance(one, Dialect)}
CALLS = {
    "json": '\n{"name": "f", "arguments": {"%s": %s}}\n',
    "named": 'f[ARGS]{"%s": %s}',
    "xml": "\n<function=f>\n<parameter=%s>\n%s\n</parameter>\n</function>\n",
    "harmony": '<|channel|>commentary to=functions.f<|message|>{"%s": %s}',
    "python": "[f(%s=%s)]",
    "gemma": "call:f{%s:%s}",
    "params": 'f"><param name="%s">%s</param>',
}
THOUGHTS = *THINKING.items(), ("<|channel|>analysis<|message|>", "<|end|><|start|>assistant")
PARAMETERS = pick({"type": "object"}) | mostly(SCHEMAS, SCHEMAS.flatmap(damaged), 3)
LITERALS = VALUES.map(json.dumps) | VALUES.map(repr) | TEXTS | pick("01", "NaN", "٣")
MARK = re.compile("|".join(map(re.escape, sorted(MARKS, key=len, reverse=True))))
FORM = OutputFormat(kind="json_schema", value={})


@st.composite
def outputs(draw, dialect: Dialect) -> str:
    text = draw(TEXTS).join(draw(pick(*THOUGHTS))) if draw(pick(False, False, True)) else ""
    text += draw(TEXTS) * draw(pick(0, 0, 1))
    for _ in range(draw(pick(1, 1, 2, 0))):
        call = CALLS[dialect.syntax] % (draw(KEYS), draw(LITERALS))
        opener = draw(pick(*dialect.openers * 3, ""))
        text += opener + (f"[{call}]" if dialect.listed else call) + "".join(dialect.closers[:1])
    for _ in range(draw(pick(0, 0, 1, 3))):
        at = draw(st.integers(0, len(text)))
        text = text[:at] + draw(TEXTS) + text[at + draw(pick(0, 1, 5, 999)) :]
    return text


def parser_cases(name: str):
    return record(
        dialect=name,
        output=outputs(DIALECTS[name]),
        cuts=st.lists(st.integers(0, 120)) | st.just([*range(200)]),
        schema=mostly(PARAMETERS, st.none()),
        thoughts=mostly(st.none(), pick(*THINKING.items(), ("", "</think>")), 2),
        flags=st.lists(pick("cut", "required", "form", "in_reasoning"), max_size=1).flatmap(
            lambda flags: pick(flags, [*flags, "tokens"])
        ),
    )


def check_parser(dialect: str, output: str, cuts, schema, thoughts, flags) -> bool:
    """Parse text that no grammar has constrained. Returns whether it had a call."""
    tools = () if schema is None else (enforceable_tool(Tool(name="f", parameters=schema), False),)
    expected = Expected(
        DIALECTS[dialect],
        tools,
        required="required" in flags and bool(tools),
        form=FORM if "form" in flags else None,
        thoughts=thoughts and Thoughts(*thoughts),
        in_reasoning="in_reasoning" in flags,
        tokens=MARKS if "tokens" in flags or dialect == "HARMONY" else frozenset(),
    )

    marks = [*MARK.finditer(output)] if expected.tokens else []
    whole = {at for mark in marks for at in mark.span()}
    within = {at for mark in marks for at in range(*mark.span())}

    def parsed(cuts: list[int]):
        parser, places = OutputParser(expected), sorted({*cuts} - within | whole)
        pieces = [one for a, b in pairwise([0, *places, None]) for one in parser.push(output[a:b])]
        ending = parser.finish("cut" in flags)
        runs = groupby(pieces + ending.pieces, lambda piece: piece.kind)
        return [(kind, "".join(one.text for one in run)) for kind, run in runs], ending.calls

    parts, calls = parsed(cuts)
    assert (parts, calls) == parsed([]), "the result depends on the pieces"
    written = iter(output)
    shown = "".join("".join(text for _, text in parts).split())
    assert all(char in written for char in shown), "text was invented or repeated"
    for name, arguments in calls:
        assert name == "f"
        assert isinstance(strict_json(arguments.encode()), dict)
    return bool(calls)


def answer_cases(dialect: Dialect):
    fields = record(
        tool_choice=pick("auto", "auto", "required", "none"),
        effort=pick("none", "high"),
        reasoning_budget_tokens=pick(0, None, 5),
        parallel_calls=st.booleans(),
        stop=mostly(st.just(()), st.tuples(TEXTS.filter(bool))),
    )
    return record(output=outputs(dialect), schema=PARAMETERS, fields=fields)


def check_answer(text: ModelText, output: str, schema, fields) -> bool:
    """Run grammar, call repair and parser on a model that insists on `output`, which random weights
    never do. Returns whether the answer had a call."""
    wanted, rng = iter(text.tokens(output)), np.random.default_rng(0)

    def step(sampler) -> int:
        logits = rng.standard_normal(text.manifest.shape.vocab, np.float32)
        logits[next(wanted, text.eos_tokens[0])] = 20
        return sampler.choose(logits)

    messages, tools = (Message(role="user", content="Hi"),), (Tool(name="f", parameters=schema),)
    ask = GenerationRequest(messages=messages, tools=tools, max_tokens=200, **fields)
    with suppress(BadRequest):
        calls = generated(text, ask, step).calls
        assert all(name == "f" and isinstance(arguments, dict) for name, arguments in calls)
        return bool(calls)
    return False
