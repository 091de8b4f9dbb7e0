"""What models write, taken apart: the same wherever the text is cut."""

import re

import pytest

from coeld.engine.serving.text.dialects import (
    ASSISTANT_MARKS,
    GRANITE,
    HARMONY,
    HERMES,
    LLAMA,
    MARKS,
    MISTRAL,
    MISTRAL_NAMED,
    Dialect,
    Expected,
    Thoughts,
)
from coeld.engine.serving.text.output_parser import OutputParser
from coeld.wire.requests import Tool

TOOLS = Tool(name="add"), Tool(name="ad")
ARGS = '{"a": 1.10, "in": {"name": [3]}, "text": "a } \\" ] { </tool_call>"}'
CALL = f'{{"name": "add", "arguments": {ARGS}}}'
TAGGED = f"<tool_call>\n{CALL}\n</tool_call>"
THINK = Thoughts("<think>", "</think>")
CHANNEL_TOKENS = MARKS - ASSISTANT_MARKS
CHANNEL_TOKEN = "|".join(map(re.escape, CHANNEL_TOKENS))
ANALYSIS = "<|channel|>analysis<|message|>Hm. <|end|><|start|>assistant"
CALLS = [
    (HERMES, f"<think>\nHm.\n</think>\n\nI look.\n{TAGGED}\n{TAGGED}"),
    (LLAMA, CALL.replace("arguments", "parameters")),
    (LLAMA, f"<|python_tag|>{CALL}"),
    (MISTRAL, f'[TOOL_CALLS][{CALL}, {CALL[:-1]}, "id": "x1"}}]'),
    (MISTRAL_NAMED, f"[THINK]Hm.[/THINK][TOOL_CALLS]add[CALL_ID]x1[ARGS]{ARGS}"),
    (GRANITE, f'<function_call>[{{"arguments": {ARGS}, "name": "add"}}]'),
    (GRANITE, f"```json\n[ {CALL} ]\n```"),
    (HARMONY, f"{ANALYSIS}<|channel|>commentary to=functions.add json<|message|>{ARGS}"),
    (HARMONY, f" to=functions.add<|channel|>commentary json<|message|>{ARGS}<|call|>"),
]
TEXTS = [
    "Hello, world. \n",
    "a <tool_cal",
    "Use <b> and [x], {y}.",
    '{"name": "Ada", "age": 3}',
    '{"name": "a dd", "arguments": {}}',
    '<tool_call>{"name": "rm", "arguments": {}}</tool_call>',
    '<tool_call>{"name": "add", "argu',
]


def read(pieces: list[str], expected: Expected, cut: bool = False) -> tuple[str, str, list]:
    """Reasoning, text and calls."""
    reader = OutputParser(expected)
    found = [said for piece in pieces for said in reader.push(piece)]
    ending = reader.finish(cut)
    reasoning, text = (
        "".join(said.text for said in found + ending.pieces if said.kind == kind)
        for kind in ("reasoning", "text")
    )
    return reasoning, text, [*ending.calls]


def expecting(dialect: Dialect) -> Expected:
    thoughts = Thoughts("[THINK]", "[/THINK]") if dialect is MISTRAL_NAMED else THINK
    return Expected(dialect, TOOLS, thoughts=thoughts, tokens=CHANNEL_TOKENS)


def tokens_of(pieces: list[str]) -> list[str]:
    return [one for piece in pieces for one in re.split(f"({CHANNEL_TOKEN})", piece)]


def letters(written: str) -> list[str]:
    return re.findall(f"{CHANNEL_TOKEN}|.", written, re.DOTALL)


def splits(written: str) -> list[list[str]]:
    """Only the markers of channels are tokens, which are never split."""
    each = letters(written)
    halves = (["".join(each[:at]), "".join(each[at:])] for at in range(len(each)))
    return [each, *map(tokens_of, halves)]


@pytest.mark.parametrize(("dialect", "written"), CALLS)
def test_what_each_family_writes_is_read_wherever_it_is_split(
    dialect: Dialect, written: str
) -> None:
    texts = [part if part in written else "" for part in ("Hm.", "I look.")]
    calls = [("add", ARGS)] * written.count(ARGS)
    for pieces in splits(written):
        assert read(pieces, expecting(dialect)) == (*texts, calls), pieces


@pytest.mark.parametrize(("dialect", "written"), CALLS)
def test_a_call_that_is_cut_off_is_neither_delivered_nor_leaked(
    dialect: Dialect, written: str
) -> None:
    for at in range(len(written) + 1):
        _, text, calls = read(letters(written)[:at], expecting(dialect), cut=True)
        assert not calls
        assert not set(text) & set('{"_='), written[:at]


@pytest.mark.parametrize("dialect", [HERMES, HARMONY])
@pytest.mark.parametrize("written", TEXTS)
def test_what_is_no_call_stays_text(dialect: Dialect, written: str) -> None:
    for pieces in splits(written):
        assert read(pieces, expecting(dialect)) == ("", written, []), pieces


def test_a_prompt_may_have_begun_the_thoughts() -> None:
    expected = Expected(thoughts=Thoughts("", "</think>"))
    assert read(["Hm.\n</think>\n\nIt is 3."], expected) == ("Hm.", "It is 3.", [])


def test_without_tools_calls_are_text() -> None:
    assert read([*TAGGED], Expected()) == ("", TAGGED, [])
