"""The grammar of arguments against an independent JSON Schema validator, as JSON and as XML."""

import json
from itertools import permutations
from random import Random
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from msgspec.structs import replace

from coeld.common.asking import Ask, Form, Message, Tool
from coeld.common.errors import BadRequest
from coeld.engine.text.schemas import ENFORCED
from coeld.engine.text.tokenizer import Text
from tests.harness.chat_models import Forbidden, scripted

ASK = Ask(messages=(Message(role="user", content="hi"),))
STRING, INTEGER = {"type": "string"}, {"type": "integer"}


def object_of(*required: str, **properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": [*required]}


def passes(text: Text, schema: dict[str, Any], arguments: Any, **fields: Any) -> bool:
    ask = replace(ASK, tools=(Tool(name="f", parameters=schema),), **fields)
    call = json.dumps({"name": "f", "arguments": arguments}, ensure_ascii=False)
    try:
        heard = scripted(text, ask, f"<tool_call>\n{call}\n</tool_call>")
    except Forbidden:
        return False
    assert heard.calls == [("f", arguments)]
    return True


POINT = object_of("x", x=INTEGER, y=INTEGER)
VALUES = None, True, 3, -1, 1.5, "", 'ä"}', [], [1, 2], {}, {"y": 1, "x": 2}, [{"y": 1, "x": 2}]


@pytest.mark.parametrize(
    "schema",
    [
        True,
        False,
        POINT,
        {"$ref": "#/$defs/point"},
        {"$ref": "#/properties/other", "minimum": 0},
        {"anyOf": [{"$ref": "#/$defs/point"}, {"type": "null"}, False]},
        {"oneOf": [STRING, INTEGER]},
        {"type": ["string", "null"], "minLength": 1},
        {"type": ["string", "integer"], "enum": [3]},
        {"type": "array", "items": POINT, "minItems": 1},
        {"type": "array", "items": {"$ref": "#/properties/v"}},
        {"type": "array", "items": INTEGER, "maxItems": 1},
        {"type": "object", "additionalProperties": INTEGER},
        {"type": "integer", "minimum": 5, "maximum": 3},
        object_of(x=STRING) | {"additionalProperties": True},
        object_of("x", x=INTEGER) | {"additionalProperties": INTEGER},
        object_of("x", y=INTEGER),
    ],
    ids=json.dumps,
)
def test_the_mask_agrees_with_a_validator(family, schema: Any) -> None:
    root = object_of(v=schema, other=INTEGER) | {"$defs": {"point": POINT}}
    for value in VALUES:
        valid = Draft202012Validator(root).is_valid({"v": value})
        assert passes(family("qwen"), root, {"v": value}) == valid, value


def test_properties_come_in_any_order(family) -> None:
    schema = object_of("ab", a=INTEGER, ab=INTEGER, enum=INTEGER)
    for count in range(4):
        for names in permutations(schema["properties"], count):
            assert passes(family("qwen"), schema, dict.fromkeys(names, 1)) == ("ab" in names)


@pytest.mark.parametrize("count", [0, 64, 65])
def test_objects_may_have_any_number_of_properties(family, count: int) -> None:
    names = [f"p{number}" for number in range(count)]
    schema = object_of(*names, **dict.fromkeys(names, INTEGER))
    assert passes(family("qwen"), schema, dict.fromkeys(names, 1))
    assert not passes(family("qwen"), schema, dict.fromkeys(names[:-1] or ["x"], 1))


MAIL = object_of("to", "n", to=STRING | {"pattern": r"^(?!-)\S+@\S+$", "minLength": 3}, n=INTEGER)


@pytest.mark.parametrize("choice", ["auto", "required"])
def test_a_lookahead_pattern_is_ignored_and_the_rest_enforced(family, choice: str) -> None:
    assert passes(family("qwen"), MAIL, {"to": "a@b", "n": 1}, tool_choice=choice)
    assert not passes(family("qwen"), MAIL, {"to": "a", "n": 1}, tool_choice=choice)


def test_with_strict_a_lookahead_is_refused_with_its_place_and_cause(family) -> None:
    form, output = Form(kind="json_schema", value=MAIL), '{"to": "a@b", "n": 1}'
    assert scripted(family("qwen"), replace(ASK, form=form), output).text == output
    tools = (Tool(name="f", parameters=MAIL, strict=True),)
    for ask in replace(ASK, form=replace(form, strict=True)), replace(ASK, tools=tools):
        with pytest.raises(BadRequest, match=r"#/properties/to: look-around.*strict off"):
            scripted(family("qwen"), ask, output)


@pytest.mark.parametrize(
    "broken", [{"type": "str"}, {"$ref": "#/none"}, {"enum": 5}, {"anyOf": 1}, {"properties": []}]
)
def test_one_broken_property_leaves_the_others_enforced(family, broken: Any) -> None:
    schema = object_of("a", "n", a=broken, n=INTEGER)
    assert passes(family("qwen"), schema, {"a": "x", "n": 1})
    assert not passes(family("qwen"), schema, {"a": "x"})


@pytest.mark.parametrize(
    ("schema", "written", "value"),
    [
        (STRING, "42", "42"),
        (STRING, "", ""),
        (STRING, ' <a href="x">\n</a></function>\n', ' <a href="x">\n</a></function>\n'),
        (STRING | {"maxLength": 2}, "ab", "ab"),
        (STRING | {"maxLength": 2}, "abc", Forbidden),
        (STRING | {"format": "date"}, '"2030-01-02"', "2030-01-02"),
        ({"type": ["string", "null"]}, "None", None),
        ({"enum": ["on", "null"]}, "null", "null"),
        ({"enum": ["on", "off"]}, "dim", Forbidden),
        (INTEGER, "42", 42),
        (INTEGER, "many", Forbidden),
        ({"type": "boolean"}, "False", False),
        ({"type": "array", "items": POINT}, '[{"y": 1, "x": 2}]', [{"x": 2, "y": 1}]),
        ({}, "[1]", [1]),
        ({}, "NaN", "NaN"),
    ],
)
def test_xml_parameters_get_the_type_of_their_schema(family, schema, written: str, value) -> None:
    ask = replace(ASK, tools=(Tool(name="f", parameters=object_of(v=schema)),))
    output = f"<tool_call>\n<function=f>\n<parameter=v>\n{written}\n</parameter>\n</function>"
    if value is Forbidden:
        with pytest.raises(Forbidden):
            scripted(family("qwen-coder"), ask, output)
    else:
        assert scripted(family("qwen-coder"), ask, output).calls == [("f", {"v": value})]


def mangled(random: Random, depth: int = 0) -> dict[str, Any]:
    """A schema with keywords of the wrong type or in the wrong place."""
    inner = mangled(random, depth + 1) if depth < 2 else STRING
    shapes = object_of("a", a=inner), object_of(a=inner), {"type": "array", "items": inner}
    schema = random.choice([*shapes, STRING, {"anyOf": [inner]}, {}] if depth else shapes)
    junk = random.choice([*VALUES, "#", "#/properties/a", "null", ["a"], 2.0, inner, [inner]])
    return schema | ({random.choice(sorted(ENFORCED)): junk} if random.random() < 0.6 else {})


@pytest.mark.parametrize("name", ["qwen", "qwen-coder"])
@pytest.mark.parametrize("count", [30, pytest.param(600, marks=pytest.mark.slow)])
def test_a_malformed_schema_never_prevents_a_text_answer(family, name: str, count: int) -> None:
    for seed in range(count):
        ask = replace(ASK, tools=(Tool(name="f", parameters=mangled(Random(seed))),))
        assert scripted(family(name), ask, "a").text == "a", f"seed={seed}"
