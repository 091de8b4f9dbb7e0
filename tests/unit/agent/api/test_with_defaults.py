"""A default acts as the same option in the request would, and the request's own value wins."""

import json
from itertools import permutations

import pytest

from coeld.agent.api.alias_defaults import with_defaults
from coeld.agent.api.ollama.chat import OllamaChat
from coeld.wire.defaults import NO_DEFAULTS, PARAMETERS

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
}


def parsed(*earlier, defaults=NO_DEFAULTS, truncate=None, kl_budget=None, **options):
    body = {"model": "m", "messages": [*earlier, QUESTION], "options": options}
    body |= {"truncate": truncate, "x_coeld": {"kl_budget": kl_budget}}
    return next(with_defaults(OllamaChat(json.dumps(body).encode()).parsed, defaults))


@pytest.mark.parametrize("name", PARAMETERS)
def test_a_default_fills_in_only_what_the_request_leaves_out(name):
    default, own = ({name: value} for value in VALUES[name])
    defaults = NO_DEFAULTS.updated(default)
    assert parsed(defaults=defaults) == parsed(**default) != parsed()
    assert parsed(**own, defaults=defaults) == parsed(**own)


def test_defaults_and_options_combine_as_in_one_request():
    for one, other in permutations(PARAMETERS, 2):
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
