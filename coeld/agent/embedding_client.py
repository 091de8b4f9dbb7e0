"""The agent's end of the embedding models that run on this device: requests, and keep-alives."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from coeld.agent.engine_requests import EngineRequests
from coeld.common.asking import Embedded
from coeld.common.errors import EngineGone, Starting
from coeld.engine.protocol import EMBEDDING_SLOT

KEEP_ALIVE_S: Final = 300.0
"""Unless a request sets another. Opening takes about a second."""


class EmbeddingClient(EngineRequests):
    """Call `expire` now and then."""

    def __init__(self, send: Callable[[dict[str, Any]], None]) -> None:
        super().__init__()
        self._send_to_engine = send
        self.engine_runs = False
        self.open_until: dict[str, float] = {}
        """The open models, and when each is closed (time.monotonic)."""
        self._keep_alive_s: dict[str, float] = {}
        """The latest that a request has set, of open models."""
        self._running = Counter[str]()

    async def encode(
        self,
        name: str,
        texts: Sequence[str],
        truncate: bool,
        keep_alive_s: float | None,
        query: str,
    ) -> Embedded:
        """Without texts, only open or close the model. Raises CoeldError."""
        self._running += Counter([name])
        try:
            if not texts and keep_alive_s == 0:
                return Embedded([], 0)
            return await self.embed(texts, truncate, model=name, query=query)
        finally:
            self._running -= Counter([name])
            if keep_alive_s is not None:
                self._keep_alive_s[name] = keep_alive_s
            self.open_until[name] = time.monotonic() + self._keep_alive_s.get(name, KEEP_ALIVE_S)
            self.expire(self.open_until)

    def expire(self, installed: Collection[str]) -> None:
        """Close models whose keep-alive is over, and those that were removed."""
        for name, until_s in list(self.open_until.items()):
            if name not in self._running and (until_s <= time.monotonic() or name not in installed):
                del self.open_until[name]
                self._keep_alive_s.pop(name, None)
                self._send({"op": "close", "model": name})

    def take(self, event: dict[str, Any]) -> None:
        self._answer(event)

    def engine_gone(self, error: EngineGone) -> None:
        self.engine_runs = False
        self.open_until, self._keep_alive_s = {}, {}
        self._fail_all(error)

    async def _until_admitted(self) -> None:
        if not self.engine_runs:
            raise Starting("no model can answer yet: the engine is starting")

    def _send(self, message: dict[str, Any]) -> None:
        self._send_to_engine(message | {"slot": EMBEDDING_SLOT})

    def _tell_drained(self) -> None:
        """Embedding models have no rollout that would wait for this."""
