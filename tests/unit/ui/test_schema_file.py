"""A file for `--format` constrains the answer, or the command says that it does not."""

import json
from argparse import ArgumentTypeError

import pytest

from coeld.ui.schema_file import FILE_BYTES_MAX, response_format

SCHEMA = {"type": "object", "properties": {"paid": {"const": True}}, "required": ["paid"]}
NAMED = {"name": "invoice", "description": "An invoice.", "strict": True, "schema": SCHEMA}
FUNCTION = {"name": "invoice", "description": "Files an invoice.", "parameters": SCHEMA}


@pytest.fixture
def read(tmp_path):
    def saved_and_read(content):
        (tmp_path / "schema.json").write_text(json.dumps(content))
        return response_format(str(tmp_path / "schema.json"))

    return saved_and_read


@pytest.mark.parametrize(
    "content",
    [
        NAMED,
        {"type": "json_schema", "json_schema": NAMED},
        {"response_format": {"type": "json_schema", "json_schema": NAMED}},
        {"format": {"type": "json_schema", **NAMED}},
        {"type": "json_object", "schema": SCHEMA},
        FUNCTION,
        {"type": "function", "function": FUNCTION},
        {"type": "function", **FUNCTION},
        {"name": "invoice", "description": "Files an invoice.", "input_schema": SCHEMA},
        {"name": "invoice", "title": "Invoice", "inputSchema": SCHEMA},
    ],
)
def test_wrappers_and_tool_definitions_are_unwrapped(read, content):
    assert read(content)["json_schema"]["schema"] == SCHEMA


@pytest.mark.parametrize(
    "schema",
    [
        {},
        SCHEMA,
        {"description": "Anything."},
        {"type": ["string", "null"], "format": "date"},
        {"type": "object", "schema": {"type": "string"}, "x-owner": "me"},
        {"$ref": "#/$defs/a", "$defs": {"a": SCHEMA}},
    ],
)
def test_a_schema_is_sent_as_it_is(read, schema, capsys):
    assert read(schema)["json_schema"]["schema"] == schema
    assert not capsys.readouterr().err


def test_the_format_without_a_schema_means_any_object(read):
    assert read({"type": "json_object"}) == response_format("json") == {"type": "json_object"}


@pytest.mark.parametrize("content", [{"paid": True}, {"name": "a", "schema": {"paid": True}}])
def test_an_example_of_the_answer_is_refused(read, content):
    with pytest.raises(ArgumentTypeError, match="no keyword of JSON Schema"):
        read(content)


def test_an_example_whose_key_is_also_an_annotation_gets_a_warning(read, capsys):
    read({"title": "Dune", "year": 1965})
    assert "allows any JSON" in capsys.readouterr().err


def test_a_file_that_is_too_large_is_refused_for_its_size(read):
    with pytest.raises(ArgumentTypeError, match="limit of 8 MiB"):
        read({"const": "a" * FILE_BYTES_MAX})


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("```json\n{}\n```", "line 1, column 1: this is a Markdown code fence"),
        ("Here it is:\n\n  ~~~\n{}\n~~~", "line 3, column 3: this is a Markdown code fence"),
        ('{\n"type": "object" // any\n}', "line 2, column 18: JSON allows no comments"),
        ("/* any */ {}", "line 1, column 1: JSON allows no comments"),
        ("{}\n# any", "line 2, column 1: JSON allows no comments"),
        ('{"$id": "http://a#```" "type": "object"}', "line 1, column 24: Expecting ','"),
    ],
)
def test_a_fence_or_a_comment_is_named_as_the_cause(tmp_path, text, cause):
    (tmp_path / "schema.json").write_text(text)
    with pytest.raises(ArgumentTypeError, match=cause):
        response_format(str(tmp_path / "schema.json"))
