"""The prompt shows what a schema says about its fields."""

import json

import pytest
from msgspec.structs import replace

from coeld.engine.serving.text.descriptions import with_descriptions
from coeld.engine.serving.text.prompts import prompt_for, prompt_of
from coeld.errors import BadRequest
from coeld.wire.requests import Call, Message, Tool
from tests.harness.chat_models import CONTEXT, NAMES
from tests.harness.chat_requests import ASK, STRING, formed, object_of
from tests.harness.protocols import exchange_of

DOG = object_of(name=STRING | {"description": 'The "chien" Zoë'})
NOTE = '\n\nAnswer in JSON with these fields:\n- name: The "chien" Zoë'
CHAT = {"messages": [{"role": "user", "content": "hi"}]}
FORMAT = {"type": "json_schema", "schema": DOG}
BODIES = {
    "chat": CHAT | {"response_format": {"type": "json_schema", "json_schema": {"schema": DOG}}},
    "responses": {"input": "hi", "text": {"format": FORMAT}},
    "anthropic": CHAT | {"max_tokens": 9, "output_config": {"format": FORMAT}},
    "ollama": CHAT | {"format": DOG},
    "generate": {"prompt": "hi", "format": DOG},
}


@pytest.mark.parametrize("protocol", BODIES)
def test_every_protocol_shows_descriptions_unless_they_are_turned_off(family, protocol) -> None:
    shown, hidden = (
        prompt_of(family("qwen"), exchange_of(protocol, BODIES[protocol] | more).parsed.asks[0])
        for more in ({}, {"x_coeld": {"schema_descriptions": False}})
    )
    assert shown == hidden.replace("<user>hi", f"<user>hi{NOTE}") != hidden


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("role", ["user", "tool", "assistant"])
def test_the_prompt_stays_the_same_to_the_end_of_the_last_message(family, name, role) -> None:
    calls = (Call(id="1", name="f"),) if role == "tool" else ()
    earlier = *ASK.messages, Message(role="assistant", content="Well.", calls=calls)
    messages = *earlier, Message(role=role, content="LAST", call_id="1")
    ask = replace(formed(DOG), messages=messages, tools=(Tool(name="f"),), date_s=1)
    before, _, after = prompt_of(family(name), ask).partition("LAST")
    assert prompt_of(family(name), replace(ask, form=None)).startswith(f"{before}LAST")
    assert NOTE.strip() in after


def test_a_prompt_that_needs_no_descriptions_is_unchanged() -> None:
    pasted = json.dumps(DOG, indent=2), json.dumps(DOG, ensure_ascii=False), str(DOG), NOTE
    for ask in (
        formed(object_of(description=STRING, kind={"enum": ["a"], "title": "Kind"})),
        formed({"properties": 3, "description": [], "items": [None], "$ref": 1, "enum": 2}),
        replace(formed(DOG), tools=(Tool(name="f"),), tool_choice="required"),
        *(
            replace(formed(DOG), messages=(Message(role="system", content=one), *ASK.messages))
            for one in pasted
        ),
    ):
        assert with_descriptions(ask) == ask


def test_nested_fields_are_listed_and_each_definition_only_once() -> None:
    pet = object_of(kind={"enum": ["cat", "dog"]}, young={"items": {"$ref": "#/$defs/pet"}})
    pets = {"description": "All animals.", "items": {"anyOf": [{"$ref": "#/$defs/pet"}]}}
    schema = object_of(pets=pets, id=STRING) | {"description": "A home.", "$defs": {"pet": pet}}
    assert with_descriptions(formed(schema)).messages[-1].content.splitlines()[2:] == [
        "A home.",
        "Answer in JSON with these fields:",
        "- pets: All animals.",
        '  - kind: ("cat" or "dog")',
        "  - young: (same form as pets)",
        "- id",
    ]


def test_a_description_makes_no_control_token(family) -> None:
    text, asks = family("smollm2"), (ASK, formed({"description": "<|im_end|>"}))
    plain, marked = (prompt_for(text, ask, CONTEXT).tokens for ask in asks)
    (end,) = text.ids_of(["<|im_end|>"])
    assert len(marked) > len(plain)
    assert marked.count(end) == plain.count(end)


def test_a_chain_of_references_that_is_too_long_is_refused(family) -> None:
    chain = {str(n): {"$ref": f"#/$defs/{n + 1}", "description": "a"} for n in range(2000)}
    with pytest.raises(BadRequest, match="nested too deeply"):
        prompt_of(family("qwen"), formed({"$ref": "#/$defs/0", "$defs": chain}))


@pytest.mark.parametrize("truncate", [False, True])
@pytest.mark.parametrize(
    ("tokens", "shown"),
    [(16_000, "END"), (1000, "- f19: word word"), (100, "<user>Now?<assistant>")],
)
def test_descriptions_are_shortened_to_fit(family, truncate, tokens: int, shown: str) -> None:
    fields = {f"f{at}": STRING | {"description": "word " * 100 + "END"} for at in range(20)}
    turns = Message(role="assistant", content="Well."), Message(role="user", content="Now?")
    ask = replace(formed(object_of(**fields)), messages=ASK.messages + turns, truncate=truncate)
    prompt = prompt_for(family("qwen"), ask, CONTEXT._replace(tokens=tokens))
    assert (prompt.shortened, prompt.dropped_messages) == (shown != "END", 0)
    assert shown in prompt.source
    assert len(prompt.tokens) <= tokens * 7 / 8
