"""The agent's end of the embedding models that run on this device: requests, and keep-alives."""

import math
import time
from collections import Counter
from collections.abc import Collection
from typing import Annotated, Final

from msgspec import Meta, Struct

from coeld.agent.engine_link.engine_requests import PendingRequests, SendCommand, new_id
from coeld.errors import EngineGone, Starting
from coeld.wire.demand import ModelName
from coeld.wire.ipc.commands import CloseEncoder, RunEncoder
from coeld.wire.requests import Embedded

KEEP_ALIVE_S: Final = 300.0
"""A model stays open this long unless a request sets another time. Opening takes a second."""
TEXTS_MAX: Final = 2048
"""One request may have this many texts, as at OpenAI."""
VALUES_MAX: Final = 1 << 21
"""The vectors of one request may have this many values in all."""


class EncoderRequest(Struct, frozen=True):
    """Without texts, the model is only opened or, with a keep-alive of 0, closed."""

    model: ModelName
    texts: Annotated[list[str], Meta(max_length=TEXTS_MAX)]
    truncate: bool = True
    keep_alive_s: float | None = None
    query: str = ""
    """A reranker compares the texts with this. Each vector is then one logit."""
    tokens_max: Annotated[int, Meta(ge=0)] = 0
    """A text to embed may have this many tokens; 0 sets no limit beside the model's."""


class EmbeddingClient:
    """Call `expire` now and then."""

    def __init__(self, send: SendCommand) -> None:
        self._send = send
        self.requests = PendingRequests(send)
        self.engine_runs = False
        self.idle_s = math.inf
        """This limits every keep-alive."""
        self.open_until: dict[str, float] = {}
        """This maps each open model to the time.monotonic() at which it is closed."""
        self._keep_alive_s: dict[str, float] = {}
        """This holds the latest keep-alive that a request has set for each open model."""
        self._running = Counter[str]()

    async def encode(self, order: EncoderRequest) -> Embedded:
        """Raises CoeldError."""
        name, keep_alive_s = order.model, order.keep_alive_s
        self._running += Counter([name])
        try:
            if not order.texts and keep_alive_s == 0:
                return Embedded([], [])
            if not self.engine_runs:
                raise Starting("no model can answer yet: the engine is starting")
            command = RunEncoder(
                new_id(), name, order.texts, order.truncate, order.query, order.tokens_max
            )
            return await self.requests.vectors(command)
        finally:
            self._running -= Counter([name])
            if keep_alive_s is not None:
                self._keep_alive_s[name] = keep_alive_s
            kept_s = min(self._keep_alive_s.get(name, KEEP_ALIVE_S), self.idle_s)
            self.open_until[name] = time.monotonic() + kept_s
            self.expire(self.open_until)

    def expire(self, installed: Collection[str]) -> None:
        """Close models whose keep-alive is over, and those that were removed."""
        for name, until_s in list(self.open_until.items()):
            if name not in self._running and (until_s <= time.monotonic() or name not in installed):
                del self.open_until[name]
                self._keep_alive_s.pop(name, None)
                self._send(CloseEncoder(name))

    def engine_gone(self, error: EngineGone) -> None:
        self.engine_runs = False
        self.open_until, self._keep_alive_s = {}, {}
        self.requests.fail_all(error)
