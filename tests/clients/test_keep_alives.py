"""Every official SDK passes keep-alives on, and assembles the same answer with them."""

import asyncio
import socket
from functools import partial
from threading import Thread

import anthropic
import ollama
import openai
import pytest
import uvicorn
from starlette.applications import Starlette

from coeld.agent.api import streaming
from coeld.agent.api.answering import Answering
from coeld.agent.api.anthropic.answer import Messages
from coeld.agent.api.ollama.chat import OllamaChat
from coeld.agent.api.openai.answer import Completions
from coeld.agent.api.openai.responses import Conversations, Responses
from coeld.wire.requests import Admitted, Done, TextDelta
from tests.harness.api_answers import COUNTS, MESSAGES, Models

ROUTES = {
    "/chat/completions": partial(Completions, "chat"),
    "/completions": partial(Completions, "text"),
    "/responses": partial(Responses, Conversations()),
    "/v1/messages": Messages,
    "/api/chat": OllamaChat,
}


class SlowQueue:
    """Withholds each event until the client's program has seen ten more chunks."""

    seen = 0

    async def generate(self, *_):
        yield None
        for event in Admitted(12), *map(TextDelta, "ab"), Done(finish_reason="stop", **COUNTS):
            wanted = self.seen + 10
            async with asyncio.timeout(30):
                while self.seen < wanted:  # noqa: ASYNC110
                    await asyncio.sleep(streaming.ALIVE_S)
            yield event

    def read(self, stream) -> list:
        chunks = []
        for chunk in stream:
            chunks.append(chunk)
            self.seen += 1
        return chunks


@pytest.fixture
def served(monkeypatch):
    monkeypatch.setattr(streaming, "ALIVE_S", 0.005)
    queue = SlowQueue()
    app = Starlette(routes=[Answering(Models(), queue).at(*route) for route in ROUTES.items()])
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = Thread(target=server.run, args=([listener],))
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", queue.read
        server.should_exit = True
        thread.join()


@pytest.mark.filterwarnings("ignore:deprecated")
def test_openai(served) -> None:
    url, read = served
    with openai.OpenAI(base_url=url, api_key="none") as client:
        with client.chat.completions.stream(model="m", messages=MESSAGES) as stream:
            read(stream)
            message = stream.get_final_completion().choices[0].message
        assert (message.role, message.content) == ("assistant", "ab")
        chunks = read(client.completions.create(model="m", prompt="hi", stream=True))
        assert "".join(chunk.choices[0].text for chunk in chunks) == "ab"
        with client.responses.stream(model="m", input="hi") as stream:
            events = read(stream)
        assert [event.sequence_number for event in events] == [*range(len(events))]
        assert events[-1].response.output_text == "ab"


def test_anthropic(served) -> None:
    url, read = served
    with (
        anthropic.Anthropic(base_url=url, api_key="none") as client,
        client.messages.stream(model="m", messages=MESSAGES, max_tokens=9) as stream,
    ):
        read(stream)
        message = stream.get_final_message()
    assert ([block.text for block in message.content], message.usage.input_tokens) == (["ab"], 8)


def test_ollama(served) -> None:
    url, read = served
    with ollama.Client(url) as client:
        chunks = read(client.chat("m", MESSAGES, stream=True))
    assert "".join(chunk.message.content for chunk in chunks) == "ab"
