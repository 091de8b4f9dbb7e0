"""Lines between agent and engine: what the API takes in fits into one and comes out the same."""

import json
import socket
import subprocess
import sys

import msgspec
import pytest

from coeld.agent.api.answering import BODY_BYTES_MAX
from coeld.agent.api.openai.request import parse
from coeld.agent.engine_link.engine_client import encode_command
from coeld.engine.serving.agent_link import AgentLink
from coeld.errors import FrameError
from coeld.host.json_lines import LINE_BYTES_MAX, decode_line, encode_line
from coeld.wire.ipc.commands import Generate, Ping, TokenizePrompt, TokenizeText
from coeld.wire.ipc.events import Pong
from coeld.wire.ipc.link import parse_command, parse_event
from coeld.wire.ipc.node import LoadFailed
from coeld.wire.requests import GenerationRequest

MESSAGES_MAX = 4096
"""This is a request's limit (coeld.agent.api.openai.request.ChatBody)."""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
@pytest.mark.parametrize("character", ["x", "é", "漢", "😀", "\\", "\x01", "\x7f", "\u2028"])
def test_the_largest_prompt_that_the_api_takes_fits_into_a_line(
    character: str, encoding: str
) -> None:
    each = len(json.dumps(character, ensure_ascii=False)[1:-1].encode(encoding))
    prompt = character * ((BODY_BYTES_MAX - 100) // each)
    body = json.dumps({"prompt": prompt}, ensure_ascii=False).encode(encoding)
    assert BODY_BYTES_MAX - 100 < len(body) <= BODY_BYTES_MAX
    (ask,) = parse("text", body).asks
    (line,) = encode_command(Generate(0, "1", ask))
    assert len(line) <= LINE_BYTES_MAX
    assert line.count(b"\n") == 1
    assert parse_command(decode_line(line)) == Generate(0, "1", ask)


def test_as_many_short_messages_as_the_api_takes_fit_into_a_line() -> None:
    silent = {"role": "assistant"}
    spoken = {"role": "user", "content": "é" * ((BODY_BYTES_MAX - (100 << 10)) // 2)}
    messages = [silent] * (MESSAGES_MAX - 1) + [spoken]
    body = json.dumps({"messages": messages}, ensure_ascii=False).encode()
    assert len(body) <= BODY_BYTES_MAX
    (ask,) = parse("chat", body).asks
    assert len(encode_command(Generate(0, "1", ask))[0]) <= LINE_BYTES_MAX


def test_names_of_files_that_are_no_utf8_come_through() -> None:
    event = LoadFailed((), b"/st\xffore".decode(errors="surrogateescape"))
    assert parse_event(decode_line(encode_line(msgspec.to_builtins(event)))) == event


def test_image_files_and_lone_surrogates_arrive_unchanged() -> None:
    images = {"1": b"\n\xff{}\n", "2": bytes(range(256))}
    ask = GenerationRequest(prompt="\ud83d", images=images, logit_bias={5: -1.0}, stop=("\udc00",))
    sent = [
        Generate(0, "1", ask),
        TokenizePrompt(1, "2", ask),
        TokenizeText(1, "3", "\ud83d", True),
    ]
    agent, engine = socket.socketpair()
    with agent:
        agent.sendall(b"".join(piece for command in sent for piece in encode_command(command)))
    link = AgentLink(engine)
    assert [*link.commands()] == sent
    link.close()


@pytest.mark.parametrize(
    "message", [{}, {"op": "dance"}, {"op": "close"}, {"op": "cancel", "id": 1}]
)
def test_a_malformed_command_is_a_frame_error(message: dict) -> None:
    with pytest.raises(FrameError):
        parse_command(message)


SHORT_OF_MEMORY = """
import resource, socket, psutil
from coeld.wire.ipc.events import Pong
from coeld.engine.serving.agent_link import AgentLink
link = AgentLink(socket.socket(fileno=0))
resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + 10**7,) * 2)
for command in link.commands():
    link.send(Pong())
"""


def test_an_engine_without_memory_for_an_image_refuses_it_and_goes_on() -> None:
    command = Generate(
        2, "7", GenerationRequest(images={"1": b"a\n", "2": b"\n" * 30_000_000, "3": b"b\n"})
    )
    agent, engine = socket.socketpair()
    with subprocess.Popen([sys.executable, "-c", SHORT_OF_MEMORY], stdin=engine), agent:
        engine.close()
        agent.sendall(b"".join([*encode_command(command), *encode_command(Ping())]))
        agent.shutdown(socket.SHUT_WR)
        with agent.makefile("rb") as lines:
            error, pong = (parse_event(decode_line(line)) for line in lines)
    assert (error.id, error.payload.type, pong) == ("7", "Overloaded", Pong())
