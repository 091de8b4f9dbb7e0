"""An answer that ends normally matches its schema, also where no grammar can enforce that."""

import json
import socket
from typing import Any

import pytest
from msgspec.structs import replace

from coeld.engine.serving.text import checks
from coeld.engine.serving.text.checks import Unchecked, first_fault
from coeld.errors import BadRequest
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import TextDelta, TokensSent, Tool
from tests.harness.chat_models import NAMES, scripted
from tests.harness.chat_requests import ASK, INTEGER, STRING, formed, object_of, offering
from tests.harness.interrupted_answers import answer, writing
from tests.harness.tool_calls import printed

UNIQUE = {"type": "array", "items": STRING, "uniqueItems": True}
PAIR = object_of(a=INTEGER, b=INTEGER)
UNENFORCED = [
    (UNIQUE, ["a", "b"], ["a", "a"]),
    (STRING | {"not": {"const": "root"}}, "user", "root"),
    (STRING | {"pattern": r"^(?!\.)[a-z.]+$"}, "a.b", ".ab"),
    (STRING | {"pattern": r"^(?!-)[a-z]+$"}, "ab", "ab\n"),
    (STRING | {"pattern": r"^(?<c>\d)\k<c>$"}, "11", "\u0661\u0661"),
    (STRING | {"pattern": r"^(?=\p{Lu})[\p{L}\s]+$"}, "Ärger\u00a0da", "ärger"),
    ({"type": "array", "contains": {"const": 1}}, [2, 1], [2]),
    (INTEGER | {"if": {"minimum": 10}, "then": {"multipleOf": 10}}, 7, 17),
    ({"oneOf": [INTEGER, {"type": "number"}]}, 1.5, 1),
    ({"type": "number", "multipleOf": 0.123456789}, 0.370370367, 0.37),
    ({"type": "object", "propertyNames": {"maxLength": 1}}, {"a": 1}, {"ab": 1}),
    (PAIR | {"dependentRequired": {"a": ["b"]}}, {"a": 1, "b": 2}, {"a": 1}),
    (PAIR | {"dependencies": {"a": ["b"]}}, {"a": 1, "b": 2}, {"a": 1}),
    (
        {"type": "object", "patternProperties": {"^(?!x)": INTEGER, "^x": STRING}},
        {"a": 1},
        {"x": 1},
    ),
    ({"$ref": "#/elsewhere/tags"}, ["a"], ["a", "a"]),
]
"""Each schema has a valid and an invalid value that its grammar allows."""


def fault_of(schema: dict, value: Any) -> str:
    return first_fault([Unchecked(schema, json.dumps(value))])


@pytest.mark.parametrize(("part", "valid", "invalid"), UNENFORCED, ids=json.dumps)
def test_a_violation_fails_an_answer_and_withholds_a_call(family, part, valid, invalid) -> None:
    text, schema = family("qwen"), object_of("v", v=part) | {"elsewhere": {"tags": UNIQUE}}
    good, bad = (json.dumps({"v": one}, ensure_ascii=False) for one in (valid, invalid))
    heard = scripted(text, formed(schema), good)
    assert (heard.text, heard.reason) == (good, "stop")
    heard = scripted(text, formed(schema), bad)
    assert (heard.done, heard.events[-1].code) == ({}, "schema_violation")
    assert "at $.v" in heard.events[-1].message
    calls = [("run", {"v": valid}), ("run", {"v": invalid})]
    assert scripted(text, offering(schema), printed(text, calls[:1])).calls == calls[:1]
    heard = scripted(text, offering(schema), printed(text, calls))
    assert (heard.calls, heard.reason, heard.done["incomplete_call"]) == ([], "length", True)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_calls_are_checked_in_every_notation(family, name: str) -> None:
    text, ask = family(name), offering(object_of("v", v=UNIQUE))
    for value, reason in (["a", "b"], "tool_calls"), (["a", "a"], "length"):
        assert scripted(text, ask, printed(text, [("run", {"v": value})])).reason == reason


def test_a_call_that_llama_writes_as_structured_output_is_checked(family) -> None:
    ask = replace(offering(object_of("n", n=INTEGER)), form=formed({}).form)
    for value, reason in (1, "tool_calls"), ("one", "length"):
        call = json.dumps({"name": "run", "parameters": {"n": value}}, separators=(",", ":"))
        assert scripted(family("llama"), ask, call).reason == reason


def test_a_continued_answer_is_checked_as_a_whole(family) -> None:
    text, ask = family("qwen"), replace(formed(UNIQUE), temperature=0, repetition_penalty=1)
    for output, is_valid in ('["a", "b", "c"]', True), ('["a", "a", "c"]', False):
        tokens = text.tokens(output)
        for count in range(len(tokens) + 1):
            last = answer(text, ask, writing(text, output), tokens[:count])[-1]
            assert isinstance(last, Failure) != is_valid, f"{output} after {count} tokens"


def test_no_text_is_sent_ahead_of_its_tokens_while_the_check_runs(family) -> None:
    """If the coordinator failed then, its successor would send that text again."""
    text, ask = family("qwen"), replace(formed(UNIQUE), temperature=0, stream=False)
    *before, _failure = answer(text, ask, writing(text, '["a", "a"]'))
    tokens = [token for one in before if isinstance(one, TokensSent) for token in one.tokens]
    assert "".join(one.text for one in before if isinstance(one, TextDelta)) == text.decode(tokens)


def test_nothing_is_checked_of_enforced_schemas_cut_answers_and_other_tools(family, monkeypatch):
    monkeypatch.setattr(checks, "_WORKER", None)
    part = {"oneOf": [STRING | {"pattern": "^a"}, INTEGER]}
    text, record = family("qwen"), {"type": "object", "propertyNames": STRING}
    for schema in (
        {},
        object_of(v=UNIQUE | {"uniqueItems": False}, w=record),
        object_of(**{"not": {}}),
    ):
        assert scripted(text, formed(schema), "{}").reason == "stop"
    assert scripted(text, formed(part), "1").reason == "stop"
    assert scripted(text, replace(formed(UNIQUE), max_tokens=2), '["a", "a"]').reason == "length"
    ask = replace(ASK, tools=(Tool(name="run"), Tool(name="tag", parameters=object_of(v=UNIQUE))))
    assert scripted(text, ask, printed(text, [("run", {})])).calls == [("run", {})]


@pytest.mark.parametrize(
    ("part", "value"),
    [
        ({"type": "str"}, "a"),
        ("integer", "a"),
        ({"required": "name"}, {}),
        ({"required": True}, {}),
        ({"enum": "abc"}, "x"),
        ({"$ref": "#/none"}, 1),
        ({"pattern": "("}, "a"),
        ({"pattern": r"\p{Emoji}"}, "🙂"),
        ({"oneOf": [{"type": "str"}, {"type": "int"}]}, "a"),
        ({"oneOf": [{"format": "date"}, {"format": "email"}]}, "2030-01-02"),
        ({"multipleOf": 0.1}, 0.3),
        ({"minimum": 0, "exclusiveMinimum": True}, 0.5),
        ({"minimum": 0, "exclusiveMinimum": False}, 0),
        ({"items": [STRING], "additionalItems": INTEGER}, ["a", 1]),
        ({"$ref": "#"}, {"v": {}, "n": 0.3}),
    ],
    ids=json.dumps,
)
def test_mistakes_and_older_drafts_fail_no_value_and_hide_no_violation(part, value) -> None:
    schema = object_of(v=part, tags=UNIQUE, n={"multipleOf": 0.1})
    schema["$schema"] = "http://json-schema.org/draft-07/schema#"
    assert fault_of(schema, {"v": value, "tags": ["a"]}) == ""
    assert fault_of(schema, {"v": value, "tags": ["a", "a"]}).startswith("at $.tags")


def test_a_reference_to_another_document_is_not_fetched(tmp_path) -> None:
    (tmp_path / "never.json").write_text("false")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        url = f"http://127.0.0.1:{server.getsockname()[1]}/schema"
        for ref in url, (tmp_path / "never.json").as_uri():
            assert fault_of({"$schema": url, "$ref": ref}, 1) == ""
        with pytest.raises(BlockingIOError):
            server.accept()


def test_a_catastrophic_pattern_is_given_up_and_the_worker_goes_on(monkeypatch) -> None:
    monkeypatch.setattr(checks, "CPU_S_MAX", 0.2)
    checks._WORKER.end()
    try:
        assert "more than 0.2 s" in fault_of({"not": {"pattern": "^(?!b)(a+)+$"}}, "a" * 60 + "!")
        assert fault_of(UNIQUE, ["a", "a"]).startswith("at $")
    finally:
        checks._WORKER.end()


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        (object_of(n="integer"), "at #/properties/n: a property needs a schema"),
        (object_of(a=object_of(n=5)), "at #/properties/a/properties/n: a property needs"),
        ({"type": "object", "Properties": {"n": INTEGER}}, "at #: .*'properties' instead of 'Prop"),
        (object_of(a=UNIQUE | {"minitems": 1}), "at #/properties/a: .*'minItems' instead"),
    ],
)
def test_a_mistake_is_refused_with_its_place(family, schema: dict, message: str) -> None:
    for ask in formed(schema), replace(offering(schema), tool_choice="required"):
        with pytest.raises(BadRequest, match=message):
            scripted(family("qwen"), ask, "{}")


def test_properties_and_annotations_may_be_named_like_capitalized_keywords(family) -> None:
    schema = object_of("Type", Type=STRING) | {"Title": "x", "default": {"Items": 1}}
    assert scripted(family("qwen"), formed(schema), '{"Type": "a"}').reason == "stop"
