"""When a stream begins, and what it says while there is nothing to say."""

import asyncio
import json
from functools import partial
from typing import Any

import pytest
from starlette.requests import Request

from coeld.agent.api import answer_size
from coeld.agent.api.answering import Answering
from coeld.agent.api.openai.answer import Completions
from coeld.agent.api.openai.responses import Responses
from coeld.agent.api.openai.responses_store import Conversations
from coeld.agent.api.server import body_budget
from coeld.errors import BadRequest, ContextTooLong, EngineGone
from coeld.wire.requests import Admitted, AnswerEvent, Logprob, PromptProgress, TextDelta
from tests.harness.api_answers import MESSAGES, Models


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
        sent = asyncio.Queue[dict[str, Any]]()
        await response(request.scope, receive, sent.put)
        bodies = (sent.get_nowait().get("body") for _ in range(sent.qsize()))
        return response.status_code, [*filter(None, bodies)]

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


MANY_LOGPROBS = TextDelta("x", (Logprob("x", -1.0, (120,), (Logprob("y", -2.0, (121,)),)),) * 1024)


def test_only_a_stream_that_is_kept_has_a_limit_on_log_probabilities(monkeypatch) -> None:
    monkeypatch.setattr(answer_size, "LOGPROBS_MAX", 4096)
    says = Admitted(9), *[MANY_LOGPROBS] * 3
    assert b"[DONE]" in stream(partial(Completions, "chat"), *says)[1][-1]
    kept = partial(Responses, Conversations())
    assert b"exceeds 4096 log probabilities" in stream(kept, *says)[1][-1]
    assert b"exceeds" not in stream(kept, *says[:-1])[1][-1]


def test_whole_answers_have_a_limit_on_their_text() -> None:
    def completions(_: bytes) -> Completions:
        return Completions("text", b'{"prompt": "a", "n": 9}')

    with pytest.raises(BadRequest, match="exceed 8388608 characters"):
        stream(completions, *[TextDelta("x" * 2**20)] * 9)


def test_an_answer_that_outgrows_the_shared_budget_ends(monkeypatch) -> None:
    budget = body_budget.Budget(4_000_000)
    monkeypatch.setattr(body_budget, "budget", lambda: budget)
    asyncio.run(budget.reserve(-1, 3_000_000))
    _, chunks = stream(partial(Responses, Conversations()), Admitted(9), MANY_LOGPROBS)
    assert b"Other requests use the 4 MB" in chunks[-1]
