"""JSON without a schema comes on one line, however the model indents it."""

import json
from itertools import pairwise
from random import Random

import pytest
from msgspec.structs import replace

from coeld.engine.serving.text.one_line import OneLine
from tests.harness.chat_models import scripted
from tests.harness.chat_requests import formed
from tests.harness.interrupted_answers import check_cuts, writing

VALUE = {"a": [1, "b,\n  c", {}], " d": {"e": None}}
LINE, INDENTED = json.dumps(VALUE), json.dumps(VALUE, indent=2)


@pytest.mark.parametrize("schema", [{}, {"type": "object"}])
def test_spaces_stay_and_line_breaks_go(family, schema: dict) -> None:
    for line in '{ "a": [ 1, "b\\n" ] }', '{"a": 1, "b": 2}', '{"a":1}':
        assert scripted(family("granite"), formed(schema), line).text == line
    assert scripted(family("granite"), formed(schema), INDENTED).text == LINE


def test_the_line_does_not_depend_on_indentation_or_on_the_pieces() -> None:
    for seed in range(50):
        random, line = Random(seed), OneLine()
        source = json.dumps(VALUE, indent=random.choice([0, 1, 4, "\t", "\n "]))
        cuts = [0, *sorted(random.choices(range(len(source)), k=20)), len(source)]
        pieces = (source[start:end] for start, end in pairwise(cuts))
        assert "".join(map(line.joined, pieces)) == LINE, f"seed={seed}"


def test_a_line_break_that_the_client_never_sees_is_no_stop_string(family) -> None:
    heard = scripted(family("granite"), replace(formed({}), stop=("\n",)), INDENTED)
    assert (heard.text, heard.reason) == (LINE, "stop")


def test_reasoning_keeps_its_lines(family) -> None:
    heard = scripted(family("qwen"), formed({}), f"<think>a\n b</think>\n\n{INDENTED}")
    assert (heard.reasoning, heard.text) == ("a\n b", LINE)


def test_another_coordinator_continues_the_same_line(family) -> None:
    text, ask = family("granite"), replace(formed({}), temperature=0, repetition_penalty=1)
    assert check_cuts(text, ask, writing(text, INDENTED), every=1)[0] == LINE
