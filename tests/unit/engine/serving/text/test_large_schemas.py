"""The work on a schema or a grammar grows with its size, and no number in it stalls llguidance."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from llguidance import gbnf_to_lark

from coeld.engine.serving.text import dead_ends, validation
from coeld.engine.serving.text.dialects import Expected
from coeld.engine.serving.text.grammars import grammar_of
from coeld.engine.serving.text.masks import in_lark
from coeld.engine.serving.text.schemas import best_effort, enforceable, enforceable_tool
from coeld.errors import BadRequest
from coeld.wire.requests import OutputFormat, Tool
from tests.harness.chat_requests import INTEGER, STRING, object_of
from tests.harness.large_constraints import (
    Schema,
    chain,
    gbnf_chain,
    many_references,
    recursive_gbnf_chain,
    ref,
)

LOW = -(2**63)


def as_form(schema: Schema, strict: bool = False) -> Schema:
    return enforceable(schema, strict, "response_format", "the schema")


def as_tool(schema: Schema) -> str:
    tool = enforceable_tool(Tool(name="f", parameters=schema), required=False)
    return grammar_of(Expected(tools=(tool,)), {})


def growth(monkeypatch, owner: Any, name: str, run: Callable[[int], object], cost=lambda _: 1):
    """Return by what factor the cost of all calls of a function grows from 6 to 60 parts."""
    function, totals = getattr(owner, name), []

    def counted(first, *others):
        totals[-1] += cost(first)
        return function(first, *others)

    monkeypatch.setattr(owner, name, counted)
    for count in 6, 60:
        totals.append(0)
        with suppress(BadRequest):
            run(count)
    return totals[1] / totals[0]


@pytest.mark.parametrize("use", [as_form, as_tool])
@pytest.mark.parametrize(
    "build",
    [
        many_references,
        lambda count: many_references(count, missing=1),
        chain,
        lambda count: chain(count, last=ref(-1)),
    ],
    ids=["references", "one mistyped", "chain", "broken chain"],
)
def test_llguidance_reads_each_part_a_few_times(monkeypatch, use, build) -> None:
    monkeypatch.setattr(validation, "CACHED_CHARS_MAX", 0)
    assert growth(monkeypatch, validation, "validate_grammar", lambda n: use(build(n)), len) < 12


def test_the_search_for_dead_ends_passes_along_a_chain_once(monkeypatch) -> None:
    def search(count: int) -> None:
        dead_ends.without_dead_ends(chain(count), "response_format")

    assert growth(monkeypatch, dead_ends, "_needs", search) < 12


def test_a_chain_in_gbnf_is_converted_in_one_pass(monkeypatch) -> None:
    def convert(count: int) -> None:
        in_lark(OutputFormat(kind="grammar", value=gbnf_chain(count)))

    assert growth(monkeypatch, gbnf_to_lark.RuleRefNode, "is_terminal", convert) < 12


@pytest.mark.parametrize(
    "text",
    [
        gbnf_chain(5),
        recursive_gbnf_chain(5),
        '# a list\nroot ::= my-item ("," my-item)\nunUsed ::= root\nmy-item ::= [a-z] | "1"{2}',
    ],
)
def test_gbnf_becomes_the_rules_that_llguidance_makes_of_it(text: str) -> None:
    converted = in_lark(OutputFormat(kind="grammar", value=text)).value
    assert converted.split() == gbnf_to_lark.any_to_lark(text).split()


def test_a_mistyped_reference_is_named_with_its_place() -> None:
    with pytest.raises(BadRequest, match=r"at #/properties/p40: Pointer '/\$defs/d40' does not"):
        as_form(many_references(40, missing=1))


def test_a_tool_loses_only_the_properties_that_lead_to_a_broken_definition() -> None:
    definitions = {"d0": object_of(a=ref(1)), "d1": object_of(a=ref(0), b=ref(9)), "d2": STRING}
    schema = object_of(bad=ref(0), good=ref(2)) | {"$defs": definitions}
    assert best_effort(schema)["properties"] == {"bad": {}, "good": ref(2)}


def test_a_recursion_that_llguidance_accepts_from_the_root_keeps_its_properties() -> None:
    inner = {"anyOf": [{"type": "object", "$ref": "#/$defs/item"}, {"$ref": "#"}]}
    definitions = {"item": object_of(a=STRING), "element": inner}
    schema = object_of(more={"$ref": "#/$defs/element"}) | {"$defs": definitions}
    assert '"more"' in as_tool(schema).replace("\\", "")


@pytest.mark.parametrize("divisor", [86_400_000, 604_800, 1_048_576, 2**31 - 1, 0.123456789])
def test_a_costly_divisor_is_ignored_unless_the_schema_is_strict(divisor: float) -> None:
    assert as_form(INTEGER | {"multipleOf": divisor}) == INTEGER
    with pytest.raises(BadRequest, match="multipleOf has too many digits"):
        as_form(INTEGER | {"multipleOf": divisor}, strict=True)


@pytest.mark.parametrize("divisor", [1e-8, 0.01, 1.5, 86_400, 65_536, 3_600_000, 10**9])
def test_a_cheap_divisor_is_enforced(divisor: float) -> None:
    schema = {"type": "number", "multipleOf": divisor}
    assert as_form(schema) == as_form(schema, strict=True) == schema


@pytest.mark.parametrize("sample", [{"const": LOW}, {"maximum": -1e30}, {"multipleOf": 2**31 - 1}])
@pytest.mark.parametrize("keyword", ["examples", "example", "default"])
def test_a_number_in_an_example_is_no_reason_to_refuse(keyword: str, sample: Schema) -> None:
    field = {"type": "object", keyword: [sample]}
    assert as_form(object_of(a=field), strict=True)["properties"] == {"a": field}
    assert best_effort(object_of(a=field))["properties"] == {"a": field}


@pytest.mark.parametrize(
    "schema",
    [
        object_of(examples={"const": LOW}),
        object_of(properties=object_of(default={"const": LOW})),
        {"const": {"examples": [LOW]}},
        {"$ref": "#/%65xamples/0", "examples": [{"const": LOW}]},
    ],
)
def test_what_only_looks_like_an_example_is_still_checked(schema: Schema) -> None:
    with pytest.raises(BadRequest, match="must be at least"):
        as_form(schema)
