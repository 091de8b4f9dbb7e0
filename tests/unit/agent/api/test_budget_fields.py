"""Every protocol, and an alias, can limit reasoning. Merely turning it on sets no limit."""

import re
from typing import Any

import pytest

from coeld.agent.api.alias_defaults import with_defaults
from coeld.engine.serving.text.efforts import budget_of
from coeld.errors import BadRequest
from coeld.wire.defaults import NO_DEFAULTS, Defaults
from coeld.wire.requests import GenerationRequest
from tests.harness.protocols import BODIES, exchange_of

BODY = {"messages": [{"role": "user", "content": "x"}], "input": "x"}
SWITCH_ONLY = "<think> enable_thinking"


def ask(protocol: str, defaults: Defaults = NO_DEFAULTS, **fields: Any) -> GenerationRequest:
    return next(with_defaults(exchange_of(protocol, BODY | fields).parsed, defaults))


@pytest.mark.parametrize("protocol", BODIES)
@pytest.mark.parametrize(
    ("fields", "budget"),
    [
        ({}, 99),
        ({"x_coeld": {"reasoning_budget_tokens": 0}}, 0),
        ({"reasoning_budget_tokens": 50}, 50),
        ({"thinking_budget_tokens": 50}, 50),
        ({"thinking_token_budget": 50}, 50),
        ({"thinking_token_budget": -1}, None),
        ({"reasoning": {"max_tokens": 50}}, 50),
        ({"thinking": {"type": "enabled", "budget_tokens": 50}}, 50),
        ({"thinking": {"type": "enabled", "budget_tokens": 2**31 - 1}}, 1 << 24),
        ({"x_coeld": {"reasoning_budget_tokens": 2**70}}, 1 << 24),
    ],
)
def test_a_request_overrides_the_budget_of_its_alias(protocol, fields, budget) -> None:
    alias = NO_DEFAULTS.updated({"reasoning_budget_tokens": "99"})
    found = ask(protocol, alias, **({"options": fields} if protocol == "ollama" else fields))
    assert budget_of(SWITCH_ONLY, found) == budget
    assert not re.search("budget|reasoning", str(found.ignored_fields))


@pytest.mark.parametrize("protocol", BODIES)
def test_every_protocol_takes_the_closing_sentence(protocol) -> None:
    fields = {"reasoning_budget_message": ""}
    found = ask(protocol, **({"options": fields} if protocol == "ollama" else fields))
    assert (found.reasoning_budget_message, "budget" in str(found.ignored_fields)) == ("", False)


@pytest.mark.parametrize(
    ("protocol", "fields", "budget"),
    [
        ("anthropic", {"thinking": {"type": "enabled", "budget_tokens": 1024}}, 1024),
        ("anthropic", {"thinking": {"type": "adaptive"}, "output_config": {"effort": "low"}}, 512),
        ("anthropic", {"thinking": {"type": "adaptive"}}, None),
        ("chat", {"reasoning": {"max_tokens": 70}}, 70),
        ("chat", {"reasoning_effort": "medium"}, 2048),
        ("chat", {"enable_thinking": True}, None),
        ("responses", {"reasoning": {"effort": "minimal"}}, 128),
        ("ollama", {"think": "low"}, 512),
        ("ollama", {"think": True}, None),
    ],
)
def test_each_protocol_has_its_own_way(protocol, fields, budget) -> None:
    assert budget_of(SWITCH_ONLY, ask(protocol, **fields)) == budget


@pytest.mark.parametrize(("think", "budget"), [("low", 512), (True, None)])
def test_an_aliass_effort_counts_like_a_requests(think, budget) -> None:
    assert budget_of(SWITCH_ONLY, ask("chat", Defaults(think=think))) == budget


def test_a_bad_budget_is_named() -> None:
    with pytest.raises(BadRequest, match="thinking_budget_tokens: must be at least -1"):
        ask("chat", thinking_budget_tokens=-2)
