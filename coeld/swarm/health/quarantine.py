"""Remembers the requests that have killed engines, so that a client's retry kills no more."""

import hashlib
from typing import Final

from msgspec.structs import replace

from coeld.errors import FatalRequest
from coeld.ids import ModelHash
from coeld.wire.deaths import REMEMBER_S
from coeld.wire.fair_queue import NO_TICKET
from coeld.wire.requests import GenerationRequest

REQUESTS_MAX: Final = 256


class Quarantine:
    def __init__(self) -> None:
        self._until_s: dict[bytes, float] = {}

    def add(self, model: ModelHash, ask: GenerationRequest, now_s: float) -> None:
        self._until_s[_digest(model, ask)] = now_s + REMEMBER_S

    def check(self, model: ModelHash, ask: GenerationRequest, now_s: float) -> None:
        """Raises FatalRequest."""
        latest = [*self._until_s.items()][-REQUESTS_MAX:]
        self._until_s = {digest: until_s for digest, until_s in latest if now_s < until_s}
        if self._until_s and _digest(model, ask) in self._until_s:
            raise FatalRequest


def _digest(model: ModelHash, ask: GenerationRequest) -> bytes:
    hashed = hashlib.sha256(model.encode())
    try:
        text = repr(replace(ask, images={}, ticket=NO_TICKET, stream=False))
    except RecursionError:
        text = "nested too deeply"
    for mark, image in ask.images.items():  # marks are random
        text = text.replace(mark, "")
        hashed.update(image)
    hashed.update(text.encode())
    return hashed.digest()
