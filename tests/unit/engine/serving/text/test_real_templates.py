"""With the makers' templates, the model sees all that its grammar enforces, and nothing else."""

from collections.abc import Callable
from functools import cache

import pytest
from msgspec.structs import replace

from coeld.engine.serving.text.efforts import budget_of
from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.store import Store
from coeld.wire.requests import Call, GenerationRequest, Message, Tool
from lab.models.real_templates import GEMMA4, TEMPLATES, real_template
from tests.harness.chat_models import FAMILIES, derived

QUESTION = Message(role="user", content="Warm the house.")
NULL, TEXT = {"type": "null"}, {"type": "string"}
ROOMS = {"type": "string", "enum": ["attic", "cellar"]}
LEVEL = {"type": "integer", "minimum": 314, "maximum": 927, "description": "In watts"}
FIELDS = {"zone": ROOMS, "power": LEVEL}
HEATER = {"type": "object", "properties": FIELDS, "required": ["zone"]}
IN_ROOMS = "attic", "cellar"
IN_HEATER = *IN_ROOMS, "zone", "power", "314", "927", "In watts"
DEFINITIONS = {"Rooms": ROOMS, "Heater": HEATER, "Either": {"anyOf": [ROOMS, LEVEL]}}

SPELLINGS: dict[str, tuple[dict, tuple[str, ...]]] = {
    "enum": (ROOMS, IN_ROOMS),
    "strict optional": ({"type": ["string", "null"], "enum": [*IN_ROOMS, None]}, IN_ROOMS),
    "pydantic optional": ({"anyOf": [ROOMS, NULL], "default": None}, IN_ROOMS),
    "OpenAPI optional": (ROOMS | {"nullable": True}, IN_ROOMS),
    "untyped enum": ({"enum": [*IN_ROOMS]}, IN_ROOMS),
    "integer enum": ({"type": "integer", "enum": [314, 271], "default": 271}, ("314", "271")),
    "mixed enum": ({"type": ["string", "number"], "enum": ["attic", 27.5]}, ("attic", "27.5")),
    "constant": ({"const": "attic"}, ("attic",)),
    "typed constant": ({"type": "integer", "const": 314}, ("314",)),
    "anyOf constants": ({"anyOf": [{"const": one} for one in IN_ROOMS]}, IN_ROOMS),
    "oneOf constants": ({"oneOf": [{"const": one} for one in IN_ROOMS]}, IN_ROOMS),
    "bounds": (LEVEL | {"multipleOf": 157}, ("314", "927", "157")),
    "open bounds": ({"exclusiveMinimum": 31.4, "exclusiveMaximum": 92.7}, ("31.4", "92.7")),
    "length": (TEXT | {"minLength": 314, "maxLength": 927}, ("314", "927")),
    "default": (TEXT | {"default": "attic"}, ("attic",)),
    "pattern": (TEXT | {"pattern": r"^R\d{3}$"}, (r"\d{3}$",)),
    "pattern in a union": ({"anyOf": [TEXT | {"pattern": r"R\d{3}"}, LEVEL]}, (r"\d{3}", "927")),
    "format": (TEXT | {"format": "date-time"}, ("date-time",)),
    "list": ({"type": "array", "items": ROOMS, "maxItems": 927}, (*IN_ROOMS, "927")),
    "optional list": ({"type": ["array", "null"], "items": ROOMS}, IN_ROOMS),
    "list of objects": ({"type": "array", "items": HEATER}, IN_HEATER),
    "list of lists": ({"type": "array", "items": {"type": "array", "items": HEATER}}, IN_HEATER),
    "list of a union": ({"type": "array", "items": {"anyOf": [HEATER, TEXT]}}, IN_HEATER),
    "tuple": ({"type": "array", "prefixItems": [ROOMS, LEVEL]}, (*IN_ROOMS, "927")),
    "old tuple": ({"type": "array", "items": [ROOMS, LEVEL]}, (*IN_ROOMS, "927")),
    "object": (HEATER, IN_HEATER),
    "optional object": (HEATER | {"type": ["object", "null"]}, IN_HEATER),
    "untyped object": ({"properties": FIELDS}, IN_HEATER),
    "nested objects": ({"type": "object", "properties": {"inner": HEATER}}, ("inner", *IN_HEATER)),
    "map": ({"type": "object", "additionalProperties": HEATER}, IN_HEATER),
    "map by pattern": ({"type": "object", "patternProperties": {"^R7": ROOMS}}, ("^R7", "attic")),
    "fields named as keywords": (
        {"type": "object", "properties": {"type": ROOMS, "description": LEVEL}},
        (*IN_ROOMS, "927"),
    ),
    "reference": ({"$ref": "#/$defs/Heater"}, IN_HEATER),
    "described reference": ({"allOf": [{"$ref": "#/$defs/Rooms"}], "description": "A"}, IN_ROOMS),
    "described union": ({"$ref": "#/$defs/Either", "description": "A"}, (*IN_ROOMS, "927")),
    "union of objects": ({"oneOf": [HEATER, {"properties": {"fan": TEXT}}]}, ("fan", *IN_HEATER)),
    "extension": ({"allOf": [HEATER], "properties": {"fan": TEXT}}, ("fan", *IN_HEATER)),
}
"""Maps a name to the schema of a parameter, and to the texts that a prompt must have."""


@pytest.fixture(scope="module")
def real(family, tmp_path_factory) -> Callable[[str], ModelText]:
    store = Store(tmp_path_factory.mktemp("templates"))

    @cache
    def load(name: str) -> ModelText:
        if name == "granite":
            return family(name)
        added = FAMILIES["gpt-oss" if name == "gptoss" else "gemma"][1]
        return derived(family("qwen"), store, real_template(name), added)

    return load


def offering(parameters: dict) -> GenerationRequest:
    tool = Tool(name="heat", description="Turns a heater on.", parameters=parameters)
    return GenerationRequest(messages=(QUESTION,), tools=(tool,), date_s=0)


def holding(schema: dict) -> dict:
    root = {"type": "object", "properties": {"place": schema}}
    return root | ({"$defs": DEFINITIONS} if "$ref" in str(schema) else {})


@pytest.mark.parametrize("name", [*TEMPLATES, "granite"])
def test_every_name_and_value_of_a_schema_is_in_the_prompt(real, name: str) -> None:
    schemas = {key: (holding(one), ("place", *texts)) for key, (one, texts) in SPELLINGS.items()}
    for key in "object", "union of objects", "extension", "fields named as keywords":
        schemas[f"{key} as the root"] = SPELLINGS[key]
    missing = {}
    for key, (schema, texts) in schemas.items():
        prompt = prompt_of(real(name), offering(schema))
        if absent := [text for text in texts if text not in prompt]:
            missing[key] = absent
    assert missing == {}


@pytest.mark.parametrize("name", ["gemma4_v5", "gptoss", "qwen3_coder", "lfm2_2_5_v5"])
def test_a_tool_that_the_template_prints_whole_is_passed_as_it_is(real, name: str) -> None:
    fields = {
        "room": ROOMS | {"description": "Where", "title": "Room"},
        "note": {"type": ["string", "null"]},
        "tags": {"type": "array", "items": TEXT},
        "timer": {"type": "object", "properties": {"on": {"type": "boolean"}}},
    }
    ask = offering({"type": "object", "properties": fields, "additionalProperties": False})
    (tool,) = ask.tools
    function = {"name": tool.name, "description": tool.description, "parameters": tool.parameters}
    prompt = real(name).template.render(
        real(name).special_tokens,
        messages=[{"role": "user", "content": QUESTION.content}],
        tools=[{"type": "function", "function": function}],
        add_generation_prompt=True,
        strftime_now=lambda _: "today",
    )
    assert (
        prompt_of(real(name), replace(ask, template={"strftime_now": lambda _: "today"})) == prompt
    )


@pytest.mark.parametrize(
    ("name", "spelling", "shown"),
    [
        (
            "gemma4_v5",
            "strict optional",
            'place:{enum:["attic","cellar"],nullable:true,type:"STRING"}',
        ),
        ("gemma4_v5", "constant", 'place:{enum:["attic"],type:"STRING"}'),
        ("gemma4_v5", "bounds", '"In watts (minimum: 314, maximum: 927, multipleOf: 157)"'),
        ("gptoss", "strict optional", '// nullable: true\nplace?: "attic" | "cellar"'),
        ("gptoss", "list", "// items: {enum: [attic, cellar]}, maxItems: 927\nplace?: string[]"),
    ],
)
def test_only_what_the_template_cannot_print_is_described(real, name, spelling, shown) -> None:
    prompt = prompt_of(real(name), offering(holding(SPELLINGS[spelling][0])))
    assert shown in prompt.replace('<|"|>', '"')


CALLING = Message(role="assistant", content="", calls=(Call(id="1", name="heat", arguments={}),))
RESULT = Message(role="tool", content="Done.", call_id="1", name="heat")


@pytest.mark.parametrize("name", ["gemma4", "gemma4_v5", "gemma4_v10"])
def test_gemma_sees_text_before_a_call_as_a_thought_only_while_it_reasons(real, name) -> None:
    messages = QUESTION, replace(CALLING, content="One moment."), RESULT
    ask = replace(offering({}), messages=messages)
    for effort in None, "none":
        prompt = prompt_of(real(name), replace(ask, effort=effort))
        assert "<|turn>model\nOne moment.<|tool_call>call:heat" in prompt
        assert "<|channel>" not in prompt
    assert "thought\nOne moment." in prompt_of(real(name), replace(ask, effort="high"))


@pytest.mark.parametrize("name", GEMMA4)
@pytest.mark.parametrize("effort", ["none", "high"])
def test_gemma_does_not_see_the_thoughts_of_earlier_turns(real, name: str, effort) -> None:
    answer = Message(role="assistant", content="It is on.")
    messages = QUESTION, replace(CALLING, reasoning="Which room?"), RESULT, answer, QUESTION
    ask = replace(offering({}), messages=messages, effort=effort)
    assert "Which room?" not in prompt_of(real(name), ask)
    kept = prompt_of(real(name), replace(ask, template={"preserve_thinking": True}))
    assert ("Which room?" in kept) == ("preserve_thinking" in real_template(name))


def test_effort_none_is_a_budget_only_where_reasoning_cannot_be_turned_off() -> None:
    ask = GenerationRequest(effort="none")
    budgets = {name: budget_of(real_template(name), ask) for name in TEMPLATES}
    limited = {name for name, budget in budgets.items() if budget == 128}
    assert {"gptoss", "lfm2_2_5_v3", "lfm2_2_5_v5"} <= limited
    assert not limited & {*GEMMA4, "qwen3", "qwen3_6", "qwen3_8", "minicpm5", "smollm3"}
