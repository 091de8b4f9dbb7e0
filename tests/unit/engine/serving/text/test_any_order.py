"""In any order of messages, each text reaches the prompt, or the answer says that one does not.

COELD_TEMPLATES may name a folder of further chat templates, *.jinja, to be tried too.
"""

import os
from collections.abc import Callable
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from coeld.agent.api.openai.request import parse
from coeld.engine.serving.text.chat_template import unused_fields
from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message
from lab.models.chat_formats import CHATML, MINICPM5, QWEN4
from lab.sizes import sized
from tests.harness.chat_models import ALL_CALLS, NAMES, TOOLS, derived, scripted, turns

SYSTEM_IN_FIRST_TURN = (
    "{% set has = messages[0].role == 'system' %}{% for m in messages[has | int :] %}"
    "{{ raise_exception('alternate') if (m.role == 'user') != (loop.index0 is even) }}"
    "<{{ m.role }}>{{ messages[0].content + ' ' if has and loop.first }}{{ m.content }}"
    "{% endfor %}<assistant>"
)
"""These are the rules of Gemma 3's template."""
SYSTEM_IN_LAST_TURN = (
    TOOLS + "{% for m in messages if m.role != 'system' %}<{{ m.role }}>"
    "{{ messages[0].content if loop.last and m.role == 'user' and messages[0].role == 'system' }}"
    "{{ m.content }}" + ALL_CALLS + "{% endfor %}<assistant>"
)
"""Like Mistral Nemo's, it loses the system message unless the user speaks last."""
TEMPLATES = {
    "system-in-first-turn": SYSTEM_IN_FIRST_TURN,
    "system-in-last-turn": SYSTEM_IN_LAST_TURN,
    "lab-chatml": CHATML.template,
    "lab-qwen4": QWEN4.template,
    "lab-minicpm5": MINICPM5.template,
}
if folder := os.environ.get("COELD_TEMPLATES"):
    TEMPLATES |= {path.name: path.read_text() for path in sorted(Path(folder).glob("*.jinja"))}
SCHEMA = {"type": "object", "properties": {"x": {"type": "string", "description": "A word."}}}
TOOL = {"type": "function", "function": {"name": "f", "description": "Acts.", "parameters": SCHEMA}}


@pytest.fixture(scope="module")
def templated(tiny, tiny_store, tmp_path_factory) -> Callable[[str], ModelText]:
    base, store = ModelText(tiny, tiny_store), Store(tmp_path_factory.mktemp("templates"))
    return lambda source: derived(base, store, source, [])


def random_request(random: Random) -> tuple[GenerationRequest, list[str], list[str]]:
    """Return a request, its texts, and apart from those the texts that precede calls."""
    words, texts, preambles, ids = (f"q{n}q" for n in count()), [], [], ["lost"]
    messages: list[dict[str, Any]] = []
    for _ in range(random.randint(1, 7)):
        role = random.choice(["system", "user", "user", "assistant", "assistant", "tool"])
        messages.append(message := {"role": role, "content": next(words)})
        if role == "tool":
            message["tool_call_id"] = random.choice(ids[-2:])
        elif role == "assistant" and random.random() < 0.5:
            texts += (arguments := [next(words) for _ in range(random.randint(1, 2))])
            message["tool_calls"] = [
                {"id": f"id{one[1:-1]}", "function": {"name": "f", "arguments": {"x": one}}}
                for one in arguments
            ]
            ids += [call["id"] for call in message["tool_calls"]]
            message["content"] *= random.random() < 0.5
        if role == "assistant" and random.random() < 0.3:
            message["reasoning_content"] = "Hm."
        (preambles if "tool_calls" in message else texts).append(message["content"])
    body = {"messages": messages, "tools": [TOOL] * (random.random() < 0.6)}
    body["think"] = random.choice([None, True, False])
    return parse("chat", body).asks[0], texts, preambles


@pytest.mark.parametrize("name", [*NAMES, *TEMPLATES])
@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, sized(50, 600)), marks=pytest.mark.slow)]
)
def test_every_text_reaches_the_prompt(family, templated, name: str, seeds: range) -> None:
    text = templated(TEMPLATES[name]) if name in TEMPLATES else family(name)
    for seed in seeds:
        ask, texts, preambles = random_request(Random(seed))
        prompt = prompt_of(text, ask)
        assert [one for one in texts if one not in prompt] == [], f"seed={seed}"
        is_reported = "messages[].content" in unused_fields(text, ask)
        assert is_reported == any(one not in prompt for one in preambles), f"seed={seed}"


def conversation(*pairs: str) -> GenerationRequest:
    messages = (Message(role=pair.split()[0], content=pair.split()[1]) for pair in pairs)
    return GenerationRequest(messages=tuple(messages))


def test_the_assistant_may_begin_and_the_prompt_then_only_grows(templated) -> None:
    text, greeting = templated(SYSTEM_IN_FIRST_TURN), ("system S", "assistant Open?", "user Yes.")
    first = prompt_of(text, conversation(*greeting))
    assert first == "<user>S <assistant>Open?<user>Yes.<assistant>"
    later = prompt_of(text, conversation(*greeting, "assistant Done.", "user Thanks."))
    assert later.startswith(first)


def test_a_history_that_the_template_prints_whole_is_left_as_it_is(templated) -> None:
    ask = conversation("assistant a", "assistant b", "system c", "user d", "user e")
    expected = "<assistant>a<assistant>b<system>c<user>d<user>e<assistant>"
    assert prompt_of(templated(turns()), ask) == expected


def test_what_no_rewrite_saves_is_reported_or_refused(templated) -> None:
    text = templated("{{ messages[-1].content }}")
    ask = conversation("user a", "assistant b", "user c")
    assert scripted(text, ask, "d").done["ignored_fields"] == ("messages[].content",)
    with pytest.raises(BadRequest, match=r"messages\[\].content would be ignored"):
        scripted(text, replace(ask, strict=True), "d")


def test_a_template_gets_the_date_in_the_variable_that_it_reads(templated) -> None:
    text = templated("{{ date_string | default('26 Jul 2024') }}" + turns())
    ask = replace(conversation("user a"), date_s=1_800_014_400)
    assert prompt_of(text, ask).startswith(("15 Jan 2027<", "16 Jan 2027<"))
    assert prompt_of(text, replace(ask, template={"date_string": "Then"})).startswith("Then<")
