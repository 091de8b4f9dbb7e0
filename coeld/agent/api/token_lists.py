"""Reads a request to /tokenize, and builds its reply, in little memory.

A token takes 4 bytes in an array, but 30 or more as JSON with its piece. So the tokens are
collected first, each distinct one is spelled once, and a long reply is encoded while it is sent.
"""

import asyncio
import codecs
from array import array
from collections.abc import AsyncIterator, Iterator
from itertools import compress, count
from typing import Any, Final

import msgspec
from starlette.responses import Response, StreamingResponse

from coeld.agent.api.openai.request import json_object
from coeld.agent.engine_link.model_client import ModelClient
from coeld.errors import BadRequest
from coeld.settings.engine import CONTEXT_TOKENS_MAX

TOKENS_MAX: Final = 2 * CONTEXT_TOKENS_MAX
STEP_TOKENS: Final = 1024
"""So many tokens are spelled, or encoded, at a time."""
STEP_BYTES: Final = 1 << 16


def split_texts(body: bytes) -> tuple[dict[str, Any], dict[str, msgspec.Raw]]:
    """Return the fields, in which `prompt` and `content` may be emptied, and those two as JSON.
    One emoji would make Python store a whole text at 4 bytes a character. Raises BadRequest."""
    try:
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        decode = codecs.getincrementaldecoder("utf-8")().decode
        for start in range(0, len(body), STEP_BYTES):  # msgspec has checked all but this
            decode(body[start : start + STEP_BYTES])
    except (msgspec.DecodeError, ValueError, RecursionError):
        return json_object(body), {}  # this mends or explains it
    given = fields.keys() & {"prompt", "content"}
    texts = {name: fields[name] for name in given if memoryview(fields[name])[0] == ord('"')}
    if texts:
        body = msgspec.json.encode(fields | dict.fromkeys(texts, ""))
    return json_object(body), texts


class TokenList:
    def __init__(self) -> None:
        self._tokens = array("i")
        self._distinct = bytearray()
        """This is 1 at the id of each token."""
        self._pieces, self._starts, self._ends = bytearray(), array("i"), array("i")
        """The JSON objects of the distinct tokens lie between these offsets, by id."""

    def add(self, tokens: list[int]) -> None:
        """Raises BadRequest."""
        if len(self._tokens) + len(tokens) > TOKENS_MAX:
            text = f"The text has more than {TOKENS_MAX} tokens, which no context holds."
            raise BadRequest(f"{text} Tokenize it in parts.", "prompt")
        self._tokens.extend(tokens)
        self._distinct += bytes(max(0, max(tokens) + 1 - len(self._distinct)))
        for token in {*tokens}:
            self._distinct[token] = 1

    async def spell(self, client: ModelClient) -> None:
        """Give each token its piece. Raises CoeldError."""
        ids = array("i", compress(count(), self._distinct))
        self._starts, self._ends = (array("i", [0]) * len(self._distinct) for _ in range(2))
        for start in range(0, len(ids), STEP_TOKENS):
            some = ids[start : start + STEP_TOKENS].tolist()
            for token, piece in zip(some, await client.pieces(some), strict=True):
                self._starts[token] = len(self._pieces)
                self._pieces += msgspec.json.encode({"id": token, "piece": piece})
                self._ends[token] = len(self._pieces)

    def response(self, context_tokens: int) -> Response:
        parts = self._encoded(context_tokens)
        if len(self._tokens) <= STEP_TOKENS:
            return Response(b"".join(parts), media_type="application/json")
        return StreamingResponse(_in_turns(parts), media_type="application/json")

    def _encoded(self, context_tokens: int) -> Iterator[bytes]:
        yield b'{"tokens":['
        for start in range(0, len(self._tokens), STEP_TOKENS):
            some = self._tokens[start : start + STEP_TOKENS]
            if self._pieces:
                items = b",".join(self._pieces[self._starts[t] : self._ends[t]] for t in some)
            else:
                items = msgspec.json.encode(some.tolist())[1:-1]
            yield b"," + items if start else items
        yield b'],"count":%d,"max_model_len":%d}' % (len(self._tokens), context_tokens)


async def _in_turns(parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Sending to a fast reader never waits, which would keep other requests from running."""
    for part in parts:
        yield part
        await asyncio.sleep(0)
