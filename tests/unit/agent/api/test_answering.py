"""When a stream begins, and what it says while there is nothing to say."""

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
from starlette.requests import Request

from coeld.agent.api.answering import Answering
from coeld.agent.api.openai.answer import Completions
from coeld.errors import ContextTooLong, EngineGone
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Installed, Release
from coeld.wire.requests import Admitted, AnswerEvent, PromptProgress, TextDelta

MESSAGES = [{"role": "user", "content": "hi"}]


class Models:
    """Says what it was given, and raises what is an error."""

    def __init__(self, *says: AnswerEvent | Exception) -> None:
        self._says = says

    async def find_chat(self, name: str) -> Installed:
        return Installed(name, Release(1, "5e" * 32))

    def defaults(self, *_: Any) -> Defaults:
        return Defaults()

    async def generate(self, *_: Any) -> AsyncIterator[AnswerEvent]:
        for one in self._says:
            if isinstance(one, Exception):
                raise one
            yield one


def stream(kind: Any, *says: AnswerEvent | Exception) -> tuple[int, list[bytes]]:
    """Status and chunks of a streamed answer."""
    messages = [{"type": "http.request", "body": json.dumps(BODY).encode(), "more_body": False}]

    async def receive() -> dict[str, Any]:
        if not messages:
            await asyncio.Event().wait()
        return messages.pop()

    async def main() -> tuple[int, list[bytes]]:
        request = Request({"type": "http", "headers": []}, receive)
        answers = Answering(Models(), Models(*says))
        response = await answers.at("/", kind).endpoint(request)
        return response.status_code, [chunk async for chunk in response.body_iterator if chunk]

    return asyncio.run(main())


BODY = {"model": "tiny", "messages": MESSAGES, "input": "hi", "stream": True}


def test_a_stream_begins_while_its_model_is_loaded_and_names_the_role_once() -> None:
    says = (None, None, Admitted(9), TextDelta("x"), EngineGone("It died."))
    status, (first, text, error) = stream(partial(Completions, "chat"), *says)
    assert (status, b'"role":"assistant"' in first) == (200, True)
    assert (b'"x"' in text, b"It died." in error) == (True, True)


def test_a_stream_is_silent_between_signs_of_life() -> None:
    _, chunks = stream(
        partial(Completions, "chat"), Admitted(9), PromptProgress(0), EngineGone("x")
    )
    assert len(chunks) == 2


def test_an_error_before_the_admission_is_raised() -> None:
    with pytest.raises(ContextTooLong):
        stream(partial(Completions, "chat"), ContextTooLong("Too long."))
