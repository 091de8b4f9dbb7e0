"""A grammar without a way on ends its answer with an error that says so."""

import numpy as np
import pytest

from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest, OutputFormat
from tests.harness.chat_models import generated

NODE = {"type": "object", "properties": {"parent": {"$ref": "#"}}, "required": ["parent"]}


@pytest.fixture
def answer(tiny, tiny_store):
    def generate(kind: str, value) -> str:
        form, logits = OutputFormat(kind=kind, value=value), np.zeros(tiny.shape.vocab, np.float32)
        ask = GenerationRequest(prompt="x", form=form, max_tokens=8)
        return generated(ModelText(tiny, tiny_store), ask, lambda one: one.choose(logits)).text

    return generate


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        ("json_schema", NODE, "recursion through '#'"),
        ("json_schema", {"type": "array", "items": {"$ref": "#"}, "minItems": 1}, "recursion"),
        ("grammar", 'root ::= "a" root', "never ends"),
        ("grammar", 'root ::= "a" x\nx ::= x "b"', "no token can follow"),
        ("regex", r"a[^\s\S]", "no token can follow"),
    ],
)
def test_the_error_names_the_dead_end_and_the_remedy(answer, kind, value, why) -> None:
    with pytest.raises(BadRequest, match=f"no way to complete .*{why}.* base case"):
        answer(kind, value)


def test_a_dead_end_that_can_be_avoided_is_not_entered(answer) -> None:
    ref = {"$ref": "#/$defs/node"}
    schema = {"$defs": {"node": NODE | {"properties": {"parent": ref}}}}
    assert answer("json_schema", schema | {"type": "object", "properties": {"a": ref}}) == "{}"


def test_a_recursion_with_a_base_case_is_kept(answer) -> None:
    items = {"anyOf": [{"$ref": "#"}, {"type": "null"}]}
    assert answer("json_schema", {"type": "array", "items": items, "minItems": 1}) == "[" * 8


def test_a_terminal_that_swallows_its_successor_does_not_hang(answer) -> None:
    assert answer("grammar", 'root ::= x "ab"\nx ::= "a"+') == "a" * 8
