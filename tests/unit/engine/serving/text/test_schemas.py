"""The grammar of arguments against an independent JSON Schema validator, in each notation."""

import json
from contextlib import nullcontext
from functools import partial
from itertools import permutations
from random import Random
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from msgspec.structs import replace

from coeld.engine.serving.text.schemas import ENFORCED
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.wire.requests import OutputFormat, Tool
from lab.sizes import sized
from tests.harness.chat_models import Forbidden, scripted
from tests.harness.chat_requests import ASK, INTEGER, STRING, object_of
from tests.harness.tool_calls import gemma


def call_of(text: ModelText, arguments: Any, write=None) -> str:
    """`write`: for the values, in place of the notation's own way."""
    if text.dialect.syntax == "python":
        listed = ", ".join(f"{key}={(write or repr)(one)}" for key, one in arguments.items())
        return f"<|tool_call_start|>[f({listed})]<|tool_call_end|>"
    if text.dialect.syntax == "gemma":
        listed = ",".join(f"{key}:{(write or gemma)(one)}" for key, one in arguments.items())
        return f"<|tool_call>call:f{{{listed}}}<tool_call|>"
    call = json.dumps({"name": "f", "arguments": arguments}, ensure_ascii=False)
    return f"<tool_call>\n{call}\n</tool_call>"


def passes(
    text: ModelText, schema: dict[str, Any], arguments: Any, write=None, **fields: Any
) -> bool:
    ask = replace(ASK, tools=(Tool(name="f", parameters=schema),), **fields)
    try:
        heard = scripted(text, ask, call_of(text, arguments, write))
    except Forbidden:
        return False
    assert heard.calls == [("f", arguments)]
    return True


def check_value(text: ModelText, schema: dict[str, Any], output: str, value: Any) -> None:
    ask = replace(ASK, tools=(Tool(name="f", parameters=object_of(v=schema)),))
    with pytest.raises(Forbidden) if value is Forbidden else nullcontext():
        assert scripted(text, ask, output).calls == [("f", {"v": value})]


POINT = object_of("x", x=INTEGER, y=INTEGER)
VALUES = None, True, 3, -1, 1.5, "", 'ä"}', [], [1, 2], {}, {"y": 1, "x": 2}, [{"y": 1, "x": 2}]
ONLY_JSON = (object_of("x", y=INTEGER),)


@pytest.mark.parametrize(
    "schema",
    [
        True,
        False,
        POINT,
        {"$ref": "#/$defs/point"},
        {"$ref": "#/properties/other", "minimum": 0},
        {"enum": ['ä"}', 3]},
        {"const": ""},
        {"type": "string", "maxLength": 2},
        {"type": "array", "maxItems": 2**53},
        {"type": "array", "minItems": 2, "maxItems": 3},
        {"anyOf": [{"$ref": "#/$defs/point"}, {"type": "null"}, False]},
        {"oneOf": [STRING, INTEGER]},
        STRING | {"pattern": "^ä"},
        *ONLY_JSON,
        {"type": ["string", "null"], "minLength": 1},
        {"type": ["string", "integer"], "enum": [3]},
        {"type": "array", "items": POINT, "minItems": 1},
        {"type": "array", "items": {"$ref": "#/properties/v"}},
        {"type": "array", "items": INTEGER, "maxItems": 1},
        {"type": "object", "additionalProperties": INTEGER},
        {"type": "integer", "minimum": 5, "maximum": 3},
        object_of(x=STRING) | {"additionalProperties": True},
        object_of("x", x=INTEGER) | {"additionalProperties": INTEGER},
    ],
    ids=json.dumps,
)
@pytest.mark.parametrize("name", ["qwen", "lfm", "gemma"])
def test_the_mask_agrees_with_a_validator(family, name: str, schema: Any) -> None:
    """What only llguidance can enforce must be written as JSON in every notation."""
    text, as_json = family(name), partial(json.dumps, ensure_ascii=False)
    write = as_json if isinstance(schema, dict) and schema in ONLY_JSON else None
    root = object_of(v=schema, other=INTEGER) | {"$defs": {"point": POINT}}
    for value in VALUES:
        valid = Draft202012Validator(root).is_valid({"v": value})
        assert passes(text, root, {"v": value}, write) == valid, value


@pytest.mark.parametrize("name", ["qwen", "lfm", "gemma"])
def test_properties_come_in_any_order(family, name: str) -> None:
    schema = object_of("ab", a=INTEGER, ab=INTEGER, enum=INTEGER)
    for count in range(4):
        for names in permutations(schema["properties"], count):
            assert passes(family(name), schema, dict.fromkeys(names, 1)) == ("ab" in names)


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
    form, output = OutputFormat(kind="json_schema", value=MAIL), '{"to": "a@b", "n": 1}'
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
        (STRING | {"format": "date"}, "2030-01-02", "2030-01-02"),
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
    output = f"<tool_call>\n<function=f>\n<parameter=v>\n{written}\n</parameter>\n</function>"
    check_value(family("qwen-coder"), schema, output, value)


@pytest.mark.parametrize(
    ("schema", "written", "value"),
    [
        (STRING, "42", "42"),
        (STRING, "", ""),
        (STRING, " a < b\n", " a < b\n"),
        (STRING, "<![CDATA[]]>", ""),
        (STRING, "<![CDATA[\n<a>&amp;]]>b]]]>\n", "\n<a>&amp;]]>b]"),
        (STRING, "<![CDATA[</param></function>]]>", "</param></function>"),
        (STRING, "<![CDATA[a <functional>\n<param>]]>", "a <functional>\n<param>"),
        (STRING, '<![CDATA[a]]></param><param name="w">b]]>', Forbidden),
        (STRING, "<![CDATA[<param><|im_start|>]]>", Forbidden),
        (STRING | {"maxLength": 2}, "<![CDATA[a<]]>", "a<"),
        (STRING | {"maxLength": 2}, "<![CDATA[abc]]>", Forbidden),
        (STRING | {"maxLength": 2}, "abc", Forbidden),
        (STRING | {"format": "date"}, "2030-01-02", "2030-01-02"),
        ({"type": ["string", "null"]}, "None", None),
        ({"enum": ["a&b", "off"]}, "<![CDATA[a&b]]>", "a&b"),
        ({"enum": ["on", "off"]}, "dim", Forbidden),
        (INTEGER, "42", 42),
        (INTEGER, "many", Forbidden),
        ({"type": "array", "items": STRING}, """['a', "b"]""", ["a", "b"]),
        ({"type": "array", "items": POINT}, "<![CDATA[[{'y': 1, 'x': 2}]]]>", [{"x": 2, "y": 1}]),
        ({"type": "array", "items": POINT}, "[{'y': 1}]", Forbidden),
        ({}, "[1]", [1]),
    ],
)
@pytest.mark.parametrize("name", ["minicpm", "minicpm-plain"])
def test_params_get_the_type_of_their_schema(family, name, schema, written: str, value) -> None:
    output = f'<function name="f"><param name="v">{written}</param></function>'
    check_value(family(name), schema, output, value)


@pytest.mark.parametrize(
    ("name", "written", "value"),
    [
        ("lfm", r"'it\'s, \"so\")]\n'", 'it\'s, "so")]\n'),
        ("lfm", "'two\nlines'", "two\nlines"),
        ("lfm", r"'\d+\\ \xe4\u00e4 \ud83d\ude42 \ud83d \u12'", r"\d+\ ää 🙂 \ud83d \u12"),
        ("lfm", """{"a": null, 'b c': [False, 1e3]}""", {"a": None, "b c": [False, 1000]}),
        ("lfm", "12345678901234567890123", 12345678901234567890123),
        ("lfm", "open('x')", Forbidden),
        ("gemma", '<|"|>a\\n"b"\n},c:<|"<|"|>', 'a\\n"b"\n},c:<|"'),
        ("gemma", '{Basic Chain:None,<|"|>a:b<|"|>:[]}', {"Basic Chain": None, "a:b": []}),
        ("gemma", "word", Forbidden),
    ],
)
def test_literals_become_json(family, name: str, written: str, value) -> None:
    found = passes(family(name), object_of(v={}), {"v": value}, lambda _: written)
    assert found == (value is not Forbidden)


@pytest.mark.parametrize(
    ("written", "value"), [(r"\u00c4pfel \ud83d\ude42", "Äpfel 🙂"), (r"\ud83d", Forbidden)]
)
def test_json_strings_may_escape_any_whole_character(family, written: str, value) -> None:
    output = f'<tool_call>{{"name": "f", "arguments": {{"v": "{written}"}}}}'
    check_value(family("qwen"), STRING, output, value)


def test_gemmas_quote_cannot_be_spelled_out_to_leave_a_string(family) -> None:
    text, ask = (
        family("gemma"),
        replace(ASK, tools=(Tool(name="f", parameters=object_of(v=STRING)),)),
    )
    tokens = [*text.tokens('<|tool_call>call:f{v:<|"|>a<|"'), *text.tokens("|>,w:1}")]
    with pytest.raises(Forbidden, match=r'a<\|"\|>$'):
        scripted(text, ask, tokens)


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("lfm", '<|tool_call_start|>[f(**{"a": 1})]<|tool_call_end|>'),
        ("gemma", '<|tool_call>call:f{"a": 1}<tool_call|>'),
        ("minicpm", '<function name="f">{"a": 1}</function>'),
    ],
)
def test_a_composed_schema_is_written_as_json(family, name: str, output: str) -> None:
    ask = replace(ASK, tools=(Tool(name="f", parameters={"allOf": [object_of("a", a=INTEGER)]}),))
    assert scripted(family(name), ask, output).calls == [("f", {"a": 1})]


def mangled(random: Random, depth: int = 0) -> dict[str, Any]:
    """A schema with keywords of the wrong type or in the wrong place."""
    inner = mangled(random, depth + 1) if depth < 2 else STRING
    shapes = object_of("a", a=inner), object_of(a=inner), {"type": "array", "items": inner}
    schema = random.choice([*shapes, STRING, {"anyOf": [inner]}, {}] if depth else shapes)
    junk = random.choice([*VALUES, "#", "#/properties/a", "null", ["a"], 2.0, inner, [inner]])
    return schema | ({random.choice(sorted(ENFORCED)): junk} if random.random() < 0.6 else {})


@pytest.mark.parametrize("name", ["qwen", "qwen-coder", "lfm", "gemma", "minicpm"])
@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, sized(60, 600)), marks=pytest.mark.slow)]
)
def test_a_malformed_schema_never_prevents_a_text_answer(family, name: str, seeds: range) -> None:
    for seed in seeds:
        ask = replace(ASK, tools=(Tool(name="f", parameters=mangled(Random(seed))),))
        assert scripted(family(name), ask, "a").text == "a", f"seed={seed}"
