"""Calls of tools and answers of a given form, through a real engine whose weights are random: what
fits its schema there does so for every model."""

import json
from collections.abc import Iterator
from random import Random
from typing import Any

import msgspec
import pytest

from coeld.agent.api.openai.request import parse
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from tests.harness.chat_models import closing_bias
from tests.harness.engine import Engine
from tests.harness.seeds import seeds

NAMES = ("a", "city", "unit_2", "größe", "is open")
CLOSING: dict[int, float] = {}
"""A logit bias, without which random weights would never end a value."""


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    folder = tmp_path_factory.mktemp("tools")
    store = Store(folder / "store")
    manifest = import_file(store, write_tiny_llama(folder / "long.gguf", context=8192), "long")
    made = Engine(store.root, context=8192)
    CLOSING.update(closing_bias(ModelText(manifest, store), 6))
    made.hear("ready")
    made.say("open", model="long", hash=manifest.hash)
    made.hear("opened")
    made.load(manifest.demand().lots())
    made.hear("loaded")
    yield made
    made.close()


def random_schema(random: Random, depth: int = 0) -> dict[str, Any]:
    kinds = ["string", "integer", "number", "boolean", "enum"]
    kind = random.choice(kinds + ["object", "array"] * (depth < 2)) if depth else "object"
    if kind == "enum":
        return {"enum": random.sample(["x", 'q"', 3, None, True, 1.5], 3)}
    if kind == "array":
        return {"type": kind, "items": random_schema(random, depth + 1), "maxItems": 3}
    if kind != "object":
        return {"type": kind}
    names = random.sample(NAMES, random.randint(0, 4))
    required = [name for name in names if random.random() < 0.6]
    properties = {name: random_schema(random, depth + 1) for name in names}
    return {"type": kind, "properties": properties, "required": required}


def fits(value: Any, schema: dict[str, Any]) -> bool:
    """As JSON Schema defines what `random_schema` uses."""
    if "enum" in schema:
        return any(value == one and type(value) is type(one) for one in schema["enum"])
    kinds = {"string": str, "integer": int, "number": (int, float), "boolean": bool, "array": list}
    if schema["type"] == "object":
        known = schema["properties"]
        return (
            isinstance(value, dict)
            and set(schema["required"]) <= value.keys() <= known.keys()
            and all(fits(one, known[name]) for name, one in value.items())
        )
    right = isinstance(value, kinds[schema["type"]])
    if schema["type"] == "array":
        return right and len(value) <= 3 and all(fits(one, schema["items"]) for one in value)
    return right and (schema["type"] == "boolean" or not isinstance(value, bool))


def answer(engine: Engine, **fields: Any) -> tuple[str, list[list[str]], dict[str, Any]]:
    """Text, calls with their arguments, and the last message."""
    messages = [{"role": "user", "content": "hi"}]
    (ask,) = parse("chat", {"messages": messages, "max_tokens": 600, **fields}).asks
    engine.say("generate", id="x", ask=msgspec.to_builtins(ask) | {"logit_bias": CLOSING})
    text, calls = "", []
    while (said := engine.hear("token", "call", "arguments", "done", "error"))["ev"] != "done":
        if said["ev"] == "error":
            return text, calls, said
        if said["ev"] == "call":
            calls.append([said["name"], ""])
        elif said["ev"] == "arguments":
            calls[said["index"]][1] += said["text"]
        else:
            text += said["text"]
    return text, calls, said


def tool(name: str, schema: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "parameters": schema, **fields}}


SEEDS = seeds(range(200), quick=5)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_required_call_fits_the_schema_of_its_tool(engine: Engine, seed: int) -> None:
    random = Random(seed)
    schemas = {name: random_schema(random) for name in ("f", "get_it")}
    tools = [tool(name, schema) for name, schema in schemas.items()]
    text, calls, done = answer(engine, tools=tools, tool_choice="required", seed=seed)
    assert (text, len(calls), done["finish_reason"]) == ("", 1, "tool_calls"), f"seed={seed}"
    (name, arguments), *_ = calls
    assert fits(json.loads(arguments), schemas[name]), f"seed={seed}: {arguments}"


@pytest.mark.parametrize("seed", SEEDS[:3])
def test_an_answer_fits_the_schema_that_is_asked_for(engine: Engine, seed: int) -> None:
    schema = random_schema(Random(f"form {seed}"))
    form = {"type": "json_schema", "json_schema": {"schema": schema, "strict": True}}
    text, calls, done = answer(engine, response_format=form, seed=seed)
    assert (calls, done["finish_reason"]) == ([], "stop")
    assert fits(json.loads(text), schema), f"seed={seed}: {text}"


def test_other_forms_are_kept_too(engine: Engine) -> None:
    assert answer(engine, guided_choice=["sun", "rain"])[0] in ("sun", "rain")
    assert answer(engine, regex="[ab]{3}-[0-9]")[0][3] == "-"
    assert answer(engine, grammar='root ::= "x" [0-9] "y"')[0][::2] == "xy"
    text = answer(engine, response_format={"type": "json_object"}, seed=0)[0]
    assert isinstance(json.loads(text), dict)


BAD: dict[str, dict[str, Any]] = {
    "no type": {"type": "strnig"},
    "impossible": {"type": "integer", "minimum": 5, "maximum": 3},
    "refers to nothing": {"$ref": "#/$defs/none"},
    "refers elsewhere": {"$ref": "https://schemas.example/a"},
    "needs what cannot be kept": {"type": "array", "contains": {"type": "integer"}},
}


@pytest.mark.parametrize("name", BAD)
def test_a_schema_that_cannot_be_kept_is_refused_by_its_field(engine: Engine, name: str) -> None:
    form = {"type": "json_schema", "json_schema": {"schema": BAD[name], "strict": True}}
    said = answer(engine, response_format=form)[2]
    assert (said["ev"], said["param"]) == ("error", "response_format")
    inside = {"type": "object", "properties": {"a": BAD[name]}, "required": ["a"]}
    strict = [tool("f", inside, strict=True)]
    assert answer(engine, tools=strict, tool_choice="required")[2]["param"] == "tools"
    assert answer(engine, tools=[tool("f", inside)], max_tokens=3)[2]["ev"] == "done", "perhaps"


def test_schemas_may_be_recursive_and_large(engine: Engine) -> None:
    node = {"type": "object", "properties": {"next": {"$ref": "#/$defs/node"}}}
    form = {"type": "json_schema", "json_schema": {"schema": {**node, "$defs": {"node": node}}}}
    assert isinstance(json.loads(answer(engine, response_format=form)[0]), dict)
    many = [tool(f"f{number}", {}) for number in range(1000)]
    said = answer(engine, tools=many, tool_choice="required")[2]
    assert said["code"] == "context_length_exceeded", "they do not fit, and that is said at once"
