"""In every protocol, a field that would change the answer is honoured or refused."""

from collections.abc import Callable
from typing import Any

import pytest

from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest
from tests.harness.protocols import BODIES, exchange_of

BODY = {"model": "m", "messages": [{"role": "user", "content": "x"}], "input": "x", "prompt": ""}


@pytest.fixture(params=BODIES)
def ask(request: pytest.FixtureRequest) -> Callable[..., GenerationRequest]:
    def parse(**fields: Any) -> GenerationRequest:
        body = BODY | ({"options": fields} if request.param == "ollama" else fields)
        return exchange_of(request.param, body).parsed.asks[0]

    return parse


@pytest.mark.parametrize(
    ("name", "neutral", "other"),
    [("mirostat", 0, 2), ("typical_p", 1.0, 0.7), ("bad_words", [], ["a"]), ("echo", False, True)],
)
def test_an_unsupported_field_is_refused_unless_it_changes_nothing(
    ask, name, neutral, other
) -> None:
    assert ask(**{name: neutral}) == ask()
    with pytest.raises(BadRequest, match="not supported") as caught:
        ask(**{name: other})
    assert caught.value.param == name


def test_sampling_fields_arrive(ask) -> None:
    fields = {"seed": 3, "top_k": 5, "min_p": 0.5, "presence_penalty": 1, "ignore_eos": True}
    found = ask(**fields, stop=["a"], stop_token_ids=[7], x_coeld={"repetition_guard": False})
    assert {name: getattr(found, name) for name in fields} == fields
    assert (found.stop, found.stop_token_ids, found.repetition_guard) == (("a",), (7,), False)


@pytest.mark.parametrize(
    ("fields", "penalty", "window"),
    [
        ({"repetition_penalty": 1.2}, 1.2, None),
        ({"repetition_penalty": 1.2, "repeat_penalty": 1}, 1.2, None),
        ({"repeat_penalty": 1.2}, 1.2, 64),
        ({"repeat_penalty": 1.2, "repeat_last_n": 0}, 1.2, 0),
        ({"repeat_penalty": 1.2, "repeat_last_n": -1}, 1.2, 1 << 24),
        ({"repeat_last_n": 8}, None, 8),
    ],
)
def test_each_repetition_penalty_has_its_own_window(ask, fields, penalty, window) -> None:
    assert (ask(**fields).repetition_penalty, ask(**fields).penalty_window) == (penalty, window)


def test_two_different_repetition_penalties_are_refused(ask) -> None:
    with pytest.raises(BadRequest, match="differ"):
        ask(repetition_penalty=1.1, repeat_penalty=1.2)
