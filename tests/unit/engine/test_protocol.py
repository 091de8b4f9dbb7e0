"""Lines between agent and engine: what the API takes in fits into one and comes out the same."""

import json

import msgspec
import pytest

from coeld.agent.api.answering import BODY_BYTES_MAX
from coeld.agent.api.openai import parse
from coeld.common.asking import Ask
from coeld.engine.protocol import LINE_BYTES_MAX, decode, encode

MESSAGES_MAX = 4096
"""Of a request (coeld.agent.api.openai.Chat)."""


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
    line = encode({"op": "generate", "id": "1", **msgspec.to_builtins(ask)})
    assert len(line) <= LINE_BYTES_MAX
    assert line.count(b"\n") == 1
    assert msgspec.convert(decode(line), Ask, str_keys=True) == ask


def test_as_many_short_messages_as_the_api_takes_fit_into_a_line() -> None:
    silent = {"role": "assistant"}
    spoken = {"role": "user", "content": "é" * ((BODY_BYTES_MAX - (100 << 10)) // 2)}
    messages = [silent] * (MESSAGES_MAX - 1) + [spoken]
    body = json.dumps({"messages": messages}, ensure_ascii=False).encode()
    assert len(body) <= BODY_BYTES_MAX
    (ask,) = parse("chat", body).asks
    assert len(encode({"op": "generate", **msgspec.to_builtins(ask)})) <= LINE_BYTES_MAX


def test_names_of_files_that_are_no_utf8_come_through() -> None:
    message = {
        "ev": "load_failed",
        "lots": [],
        "why": b"/st\xffore".decode(errors="surrogateescape"),
    }
    assert decode(encode(message)) == message
