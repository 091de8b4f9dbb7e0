"""Lists that stalled a device are refused, and a large body does not block the event loop."""

import asyncio
import json
import threading
from typing import Any

import pytest

from coeld.agent.api.large_bodies import INLINE_BYTES_MAX, parse_body
from coeld.agent.api.openai import request
from coeld.agent.api.openai.request import CONTAINERS_MAX, DOCUMENTS_MAX, parse
from coeld.errors import BadRequest
from lab.waiting import WAIT_S

QUESTION = {"role": "user", "content": "Hi"}
LISTS = json.dumps({"a": [[]] * (CONTAINERS_MAX // 2)})


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"documents": ["a"] * (DOCUMENTS_MAX + 1)}, "documents"),
        ({"guided_choice": ["a"] * 100_001}, "guided_choice"),
        ({"guided_json": f'{{"enum": [{LISTS}, {LISTS}]}}'}, "guided_json"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_list_past_its_limit_is_refused(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(BadRequest, match=r"(at most|more than) \d+") as refusal:
        parse("chat", {"messages": [QUESTION]} | fields)
    assert refusal.value.param == param


def test_too_many_prompts_are_refused_before_any_is_read(monkeypatch) -> None:
    monkeypatch.delattr(request, "_prompt")
    with pytest.raises(BadRequest, match="at most 128 answers"):
        parse("text", {"prompt": ["a"] * 65, "n": 2})


def test_arguments_stay_text_once_they_exceed_the_limit_of_a_body_together() -> None:
    code = json.dumps({"code": "[" * CONTAINERS_MAX})
    calls = [{"function": {"name": "f", "arguments": one}} for one in (code, LISTS, LISTS)]
    body = {"messages": [QUESTION, {"role": "assistant", "tool_calls": calls}, QUESTION]}
    (ask,) = parse("chat", body).asks
    assert [type(call.arguments) for call in ask.messages[1].calls] == [dict, dict, str]


def test_a_small_body_is_parsed_while_a_large_one_is() -> None:
    async def both() -> bool:
        small_is_done = threading.Event()
        parsing = parse_body(INLINE_BYTES_MAX + 1, small_is_done.wait, WAIT_S)
        large = asyncio.create_task(parsing, name="large")
        await asyncio.sleep(0)
        await parse_body(INLINE_BYTES_MAX, small_is_done.set)
        return await large

    assert asyncio.run(both())
