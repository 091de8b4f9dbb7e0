"""Streams that the test models do not produce, as Anthropic's official client reads them."""

from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import anthropic
import pytest

from coeld.errors import EngineGone
from coeld.wire.requests import Admitted, Arguments, CallBegun, Done, Reasoning, TextDelta
from tests.harness.anthropic_messages import REQUEST, begun
from tests.harness.api_answers import COUNTS

CALL = (CallBegun(0, "c1", "f"), Arguments(0, '{"a": 1}'))


def read_by_client(events: bytes) -> Any:
    """The message that the official client assembles from a stream."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + events)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        with (
            anthropic.Anthropic(base_url=url, api_key="none") as client,
            client.messages.stream(**REQUEST) as stream,
        ):
            return stream.get_final_message()


def test_the_client_assembles_the_whole_message_from_the_stream() -> None:
    exchange = begun(thinking={"type": "adaptive"})
    output = (Reasoning("H"), Reasoning("m."), TextDelta("Wa"), TextDelta("it."), *CALL)
    said = (Admitted(12), *output, Done(finish_reason="tool_calls", **COUNTS))
    events = exchange.alive().join(map(exchange.take, said)) + exchange.end()
    assert events.count(b"event: content_block_stop") == 3
    whole = anthropic.types.Message.model_validate(exchange.whole())
    for message in (whole, read_by_client(events)):
        thought, spoken, call = message.content
        assert (thought.thinking, thought.signature, spoken.text) == ("Hm.", "unsigned", "Wait.")
        assert (call.id, call.name, call.input, message.stop_reason) == (
            "c1",
            "f",
            {"a": 1},
            "tool_use",
        )
        usage = message.usage
        assert (usage.input_tokens, usage.cache_read_input_tokens, usage.output_tokens) == (8, 4, 3)


def test_a_broken_stream_raises_in_the_client() -> None:
    exchange = begun()
    events = exchange.take(Admitted(1)) + exchange.take(TextDelta("x"))
    with pytest.raises(anthropic.APIStatusError, match="It died"):
        read_by_client(events + exchange.broken(EngineGone("It died.")))


@pytest.mark.parametrize(
    ("fields", "keep_alives", "early"),
    [
        ({}, 5, []),
        ({}, 50, ["text"]),
        ({"thinking": {"type": "adaptive"}}, 50, ["thinking"]),
        ({"tool_choice": {"type": "any"}}, 50, []),
    ],
)
def test_only_a_long_wait_begins_a_block_early(fields, keep_alives: int, early) -> None:
    exchange = begun(tools=[{"name": "f"}], **fields)
    events = [exchange.take(Admitted(12)), *(exchange.alive() for _ in range(keep_alives))]
    events += map(exchange.take, (*CALL, Done(finish_reason="tool_calls", **COUNTS)))
    message = read_by_client(b"".join(events) + exchange.end())
    assert [block.type for block in message.content] == [*early, "tool_use"]
