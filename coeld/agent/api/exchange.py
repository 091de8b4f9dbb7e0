"""Translates one request and its answer from and to an HTTP API, for answering.py. Pure."""

import json
from abc import ABC, abstractmethod
from typing import Any, ClassVar

from coeld.agent.api.failures import failure
from coeld.agent.api.openai.request import ParsedBody
from coeld.errors import CoeldError
from coeld.wire.requests import AnswerEvent, GenerationRequest


class Exchange(ABC):
    """The constructor parses a body and raises BadRequest. `begin` comes first, `take` gets every
    event of the answer, then `whole` has the answer."""

    media_type: ClassVar = "text/event-stream"
    """A stream has this type."""
    refusals_in_stream: ClassVar[tuple[type[CoeldError], ...]] = ()
    """A streaming client gets these errors as an event, even before the stream has begun."""
    keeps_stream: ClassVar = False
    """A stream ends with the whole answer, so all of it stays in memory."""
    parsed: ParsedBody
    asks: tuple[GenerationRequest, ...] = ()
    """From the first event on, these are the parsed requests with the defaults of their alias."""
    recalled_bytes = 0
    """The request refers to stored messages of this size, beside its body."""
    keep_alive_s: float | None = None
    """The request may set how long its model stays open afterwards."""

    @abstractmethod
    def begin(self, ident: str, now_s: float, model: str) -> None:
        """`model` is going to answer, or is an alias whose target `change_model` names."""

    @abstractmethod
    def change_model(self, model: str) -> None:
        """This target of the alias answers. There has been no output yet."""

    @abstractmethod
    def take(self, event: AnswerEvent) -> bytes:
        """Record an event, and return what a stream sends for it, perhaps nothing."""

    @abstractmethod
    def whole(self) -> dict[str, Any]:
        """Return the answer to a request without streaming."""

    @abstractmethod
    def alive(self) -> bytes:
        """Return a keep-alive, at any time after `begin`. It should be a chunk that the protocol's
        SDKs pass on: programs time out on those, and never see a comment."""

    def end(self) -> bytes:
        """Return the end of a complete stream."""
        return b""

    def broken(self, exc: CoeldError) -> bytes:
        """Return the end of a stream that has failed."""
        return b"data: " + bytes(failure(exc).body) + b"\n\n"


def named_event(kind: str, /, **fields: Any) -> bytes:
    """Encode a server-sent event whose name is also its `type`."""
    data = json.dumps({"type": kind, **fields}, separators=(",", ":"))
    return f"event: {kind}\ndata: {data}\n\n".encode()


def json_line(value: dict[str, Any]) -> bytes:
    """Encode one line of an Ollama stream."""
    return json.dumps(value).encode() + b"\n"
