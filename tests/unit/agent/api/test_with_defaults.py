"""A default acts as the same option in the request would, and the request's own value wins."""

from itertools import permutations

import pytest

from coeld.agent.api.alias_defaults import with_defaults
from coeld.errors import BadRequest
from coeld.wire.defaults import NO_DEFAULTS, PARAMETERS
from tests.harness.protocols import BODIES, exchange_of

QUESTION = {"role": "user", "content": "Why?"}
VALUES = {
    "temperature": (0.5, 0),
    "top_k": (3, 0),
    "top_p": (0.5, 1),
    "min_p": (0.1, 0),
    "repeat_penalty": (1.2, 1),
    "repeat_last_n": (-1, 0),
    "frequency_penalty": (0.5, 0.1),
    "presence_penalty": (0.5, 0.1),
    "seed": (7, 0),
    "stop": (["a"], ["b"]),
    "num_predict": (5, 9),
    "num_ctx": (256, 512),
    "kl_budget": (0.03, 0),
    "think": (False, "high"),
    "schema_descriptions": (False, True),
    "reasoning_budget_tokens": (64, -1),
}
OLLAMAS = [name for name in PARAMETERS if name != "continue_final_message"]
"""Ollama's routes always continue a final assistant message."""


def parsed(*earlier, defaults=NO_DEFAULTS, truncate=None, think=None, **options):
    ours = {name: options.pop(name, None) for name in ("kl_budget", "schema_descriptions")}
    body = {"messages": [*earlier, QUESTION], "options": options}
    body |= {"truncate": truncate, "think": think, "x_coeld": ours}
    return next(with_defaults(exchange_of("ollama", body).parsed, defaults))


@pytest.mark.parametrize("name", OLLAMAS)
def test_a_default_fills_in_only_what_the_request_leaves_out(name):
    default, own = ({name: value} for value in VALUES[name])
    defaults = NO_DEFAULTS.updated(default)
    assert parsed(defaults=defaults) == parsed(**default) != parsed()
    assert parsed(**own, defaults=defaults) == parsed(**own)


def test_defaults_and_options_combine_as_in_one_request():
    for one, other in permutations(OLLAMAS, 2):
        default, own = {one: VALUES[one][0]}, {other: VALUES[other][1]}
        combined = parsed(**own, defaults=NO_DEFAULTS.updated(default))
        assert combined == parsed(**default, **own), (one, other)


def test_a_request_can_turn_a_default_off():
    defaults = NO_DEFAULTS.updated({"presence_penalty": 1, "num_ctx": 256})
    ask = parsed(presence_penalty=0, truncate=False, defaults=defaults)
    assert (ask.presence_penalty, ask.truncate) == (0, False)


def test_example_messages_follow_the_one_system_prompt():
    examples = [{"role": "user", "content": "Hi."}, {"role": "assistant", "content": "Woof."}]
    default, own = ({"role": "system", "content": text} for text in ("A dog.", "A cat."))
    defaults = NO_DEFAULTS.updated({"system": "A dog.", "messages": examples})
    assert parsed(defaults=defaults) == parsed(default, *examples)
    assert parsed(own, defaults=defaults) == parsed(own, *examples)


ALL = {name: values[0] for name, values in VALUES.items()}
ALL |= {"system": "A dog.", "messages": [QUESTION], "think": True}


def asked(protocol, fields, **defaults):
    body = {"messages": [QUESTION], "input": "Why?", **fields}
    return next(with_defaults(exchange_of(protocol, body).parsed, NO_DEFAULTS.updated(defaults)))


@pytest.mark.parametrize(
    ("protocol", "fields", "name"),
    [
        *(("ollama", {"options": {"num_predict": n}}, "num_predict") for n in (0, -1, -2)),
        *(("ollama", {"options": {name: -1}}, name) for name in ("num_ctx", "seed", "top_k")),
        ("ollama", {"options": {"num_ctx": 0}}, "num_ctx"),
        ("ollama", {"options": {"stop": []}}, "stop"),
        ("chat", {"max_tokens": -1}, "num_predict"),
        ("chat", {"seed": -1}, "seed"),
        ("chat", {"stop": []}, "stop"),
        ("chat", {"reasoning_effort": "none"}, "think"),
        ("chat", {"chat_template_kwargs": {"enable_thinking": False}}, "think"),
        ("responses", {"max_output_tokens": -1}, "num_predict"),
        ("responses", {"instructions": ""}, "system"),
        ("responses", {"reasoning": {"effort": "low"}}, "think"),
        ("anthropic", {"stop_sequences": []}, "stop"),
        ("anthropic", {"system": ""}, "system"),
        ("anthropic", {"thinking": {"type": "disabled"}}, "think"),
    ],
)
def test_off_lifts_a_default_and_null_does_not(protocol, fields, name):
    default, nulls = {name: ALL[name]}, dict.fromkeys(fields)
    assert asked(protocol, fields, **default) == asked(protocol, fields)
    assert asked(protocol, nulls, **default) != asked(protocol, nulls)


@pytest.mark.parametrize("protocol", BODIES)
def test_a_request_can_lift_all_defaults(protocol):
    assert asked(protocol, {"x_coeld": {"alias_defaults": False}}, **ALL) == asked(protocol, {})


def test_think_is_read_as_the_command_line_spells_it():
    efforts = [asked("chat", {}, think=text).effort for text in ("false", "True", "low")]
    assert efforts == ["none", "medium", "low"]
    with pytest.raises(BadRequest, match="one of false, true"):
        NO_DEFAULTS.updated({"think": "never"})


@pytest.mark.parametrize(
    ("fields", "continues"),
    [({}, True), ({"continue_final_message": False}, False), ({"json_schema": {}}, False)],
)
def test_an_alias_can_have_a_final_assistant_message_continued(fields, continues) -> None:
    messages = [{"role": "user", "content": "Count."}, {"role": "assistant", "content": "1, 2"}]
    parsed = exchange_of("chat", {"messages": messages} | fields).parsed
    alias = NO_DEFAULTS.updated({"continue_final_message": "true"})
    assert next(with_defaults(parsed, alias)).continue_final == continues
    assert not next(with_defaults(parsed, NO_DEFAULTS)).continue_final
