"""JSON without a schema comes on one line."""

import numpy as np
import pytest
from msgspec.structs import replace

from tests.harness.chat_models import Forbidden, scripted
from tests.harness.chat_requests import formed
from tests.harness.interrupted_answers import answer, output


@pytest.mark.parametrize("schema", [{}, {"type": "object"}])
def test_it_may_have_spaces_and_no_line_break(family, schema: dict) -> None:
    for line in '{ "a": [ 1, "b\\n" ] }', '{"a": 1, "b": 2}', '{"a":1}':
        assert scripted(family("granite"), formed(schema), line).text == line
    for lines in '{\n"a": 1}', '{"a": [1,\n2]}', '{"a": 1\n}':
        with pytest.raises(Forbidden):
            scripted(family("granite"), formed(schema), lines)


@pytest.mark.parametrize(("begun", "rest"), [('{\n  "a": 1', "\n}"), ('{ "a": 1', "}")])
def test_only_an_answer_that_an_older_coordinator_has_indented_goes_on_so(family, begun, rest):
    text = family("granite")
    logits = np.zeros(text.manifest.shape.vocab, np.float32)
    inherited = text.tokens(begun)

    def wanted(position: int) -> np.ndarray:
        logits[text.tokens("}")] = 1
        logits[text.tokens("\n")] = 2 * (position == len(inherited))
        return logits.copy()

    heard = answer(text, replace(formed({}), temperature=0), wanted, inherited)
    assert output(heard)[0] == rest
