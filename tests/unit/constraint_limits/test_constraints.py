"""Schemas and grammars are refused just past their limits, however they are spelled."""

import json
from random import Random
from typing import Any

import pytest

from coeld.agent.api.openai.request import parse
from coeld.constraint_limits.check import check_limits
from coeld.constraint_limits.graphs import post_order
from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest, OutputFormat, Tool
from tests.harness.large_constraints import (
    SHAPES,
    chain,
    gbnf_chain,
    lark_chain,
    linked,
    record_of,
    ref,
    wide_object,
)

HI = {"messages": [{"role": "user", "content": "Hi"}]}


def check(kind: str, value: Any) -> None:
    check_limits(GenerationRequest(form=OutputFormat(kind=kind, value=value)))


@pytest.mark.parametrize("shape", SHAPES)
def test_each_shape_passes_up_to_its_limit(shape: str) -> None:
    kind, build, within, past = SHAPES[shape]
    check(kind, build(within))
    with pytest.raises(BadRequest, match=r"exceeds the limit of \d+") as refusal:
        check(kind, build(past))
    assert refusal.value.param == kind.replace("json_schema", "response_format")


def respelled(old: str, new: str, **root: Any) -> dict[str, Any]:
    return root | json.loads(json.dumps(chain(600)).replace(old, new))


def named(keyword: str, prefix: str, ref_prefix: str, **root: Any) -> dict[str, Any]:
    schema = respelled("#/$defs/", ref_prefix, **root)
    for name, definition in schema["$defs"].items():
        definition[keyword] = prefix + name
    return schema


DEEP_SCHEMAS = {
    "definitions": respelled("$defs", "definitions"),
    "components": respelled("$defs", "components"),
    "percent signs": respelled("#/$defs", "#/%24defs"),
    "absolute": respelled("#/", "https://a.test/s#/", **{"$id": "https://a.test/s"}),
    "anchors": named("$anchor", "", "#"),
    "ids": named("$id", "https://a.test/", "https://a.test/"),
    "relative ids": named("$id", "", "", **{"$id": "https://a.test/s"}),
    "draft 4": named("id", "#", "#", **{"$schema": "http://json-schema.org/draft-04/schema#"}),
    "list": {"$ref": "#/x/0", "x": [{"items": {"$ref": f"#/x/{at + 1}"}} for at in range(600)]},
    "shortcuts": record_of({f"p{at}": ref(at) for at in reversed(range(600))})
    | {"$defs": chain(600)["$defs"]},
    "cycle": chain(600, last=ref(0)),
    "bare references": linked(1200, lambda one: one),
}


@pytest.mark.parametrize("name", DEEP_SCHEMAS)
def test_a_chain_is_found_in_every_spelling_of_a_reference(name: str) -> None:
    with pytest.raises(BadRequest, match="900 nested subschemas"):
        check("json_schema", DEEP_SCHEMAS[name])


DEEP_GRAMMARS = {
    "terminals": lark_chain(1600).upper().replace("START", "start"),
    "attributes": lark_chain(1600).replace(': "w', '[capture="a:b"]: "w'),
    "parameters": lark_chain(1600).replace(': "w', '::_: "" %if is_ones([0:3])\n | "w'),
    "comments": lark_chain(1600).replace("\n", ' // it is 3" wide: x\n'),
    "nested Lark": f"start: %lark {{ {lark_chain(1600)} }}",
    "groups": "start: r0\n"
    + "".join(f"r{at}: {'(' * 20}r{at + 1}{')' * 20}\n" for at in range(99)),
    "JSON": f"start: %json {json.dumps(chain(600))}",
    "quotes in classes": gbnf_chain(1600).replace('::= "w', '::= ["#(] "w'),
    "carriage returns": gbnf_chain(1600).replace("\n", "\r"),
    "hyphens": gbnf_chain(1600).replace("root", "ROOT").replace("r", "1-r").replace("ROOT", "root"),
    "numbers": gbnf_chain(1600).replace("root", "ROOT").replace("r", "").replace("ROOT", "root"),
}


@pytest.mark.parametrize("name", DEEP_GRAMMARS)
def test_a_chain_is_found_in_every_spelling_of_a_grammar(name: str) -> None:
    with pytest.raises(BadRequest, match=r"limit of (900|1500) nested"):
        check("grammar", DEEP_GRAMMARS[name])


@pytest.mark.parametrize("colon", [" ::=", ":"])
def test_many_rules_side_by_side_are_no_chain(colon: str) -> None:
    names = [f"r{at}" for at in range(3000)]
    rules = "".join(f'{name}{colon} "r0 (" | "x" # r1\n' for name in names)
    check("grammar", f"{'start' if colon == ':' else 'root'}{colon} {' | '.join(names)}\n{rules}")


def test_plain_references_count_once_and_recursion_is_no_depth() -> None:
    check("json_schema", linked(100, lambda one: record_of({"a": one, "b": {**one}}), ref(0)))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("json_schema", {"pattern": "a?" * 2001}),
        ("json_schema", {"patternProperties": {"(a|)" * 2001: True}}),
        ("grammar", f"start: /{'a?' * 2001}/"),
        ("regex", f"(b|{'a?' * 1000}){'a?' * 1000}"),
    ],
    ids=["pattern", "key", "Lark", "group"],
)
def test_a_regular_expression_has_its_limits_wherever_it_stands(kind: str, value: Any) -> None:
    with pytest.raises(BadRequest, match="2000 items in one sequence"):
        check(kind, value)


def test_the_tools_of_a_request_count_together() -> None:
    tools = tuple(Tool(name=f"f{at}", parameters=wide_object(99)) for at in range(301))
    check_limits(GenerationRequest(tools=tools[:300]))
    with pytest.raises(BadRequest, match=r"tools: the schema of 'f300' .* 30000 subschemas"):
        check_limits(GenerationRequest(tools=tools))


@pytest.mark.parametrize(
    "fields",
    [
        {"guided_json": json.dumps(chain(1000))},
        {"grammar": lark_chain(3000)},
        {"regex": "a" * (1 << 20) + "a"},
        {"tools": [{"type": "function", "function": {"name": "f", "parameters": chain(1000)}}]},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_the_agent_refuses_when_it_parses_the_request(fields: dict[str, Any]) -> None:
    with pytest.raises(BadRequest, match="exceeds the limit"):
        parse("chat", HI | fields)


@pytest.mark.parametrize("seed", range(20))
def test_the_walk_agrees_with_a_recursive_one(seed: int) -> None:
    random, seen = Random(seed), set()
    graph = {node: random.sample(range(12), random.randrange(3)) for node in range(12)}

    def walk(node: int) -> list[int]:
        if node in seen:
            return []
        seen.add(node)
        return [*(one for child in graph[node] for one in walk(child)), node]

    assert [*post_order([0, 1], graph.__getitem__)] == walk(0) + walk(1), f"seed={seed}"
