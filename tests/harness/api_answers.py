"""Scripted answers for tests of the API that need no engine."""

from collections.abc import AsyncIterator
from typing import Any

from coeld.wire.defaults import Defaults
from coeld.wire.demand import Installed, Release
from coeld.wire.requests import AnswerEvent, Done

COUNTS: dict[str, Any] = {
    "prompt_tokens": 12,
    "cached_tokens": 4,
    "completion_tokens": 3,
    "prefill_s": 0.5,
    "decode_s": 0.25,
    "decode_split": {},
    "stalls": [],
    "wire": {},
    "requantized": {},
}
DONE = Done(finish_reason="stop", **COUNTS | {"cached_tokens": 0})
MESSAGES = [{"role": "user", "content": "hi"}]


class Models:
    """Says what it was given, and raises what is an error."""

    def __init__(self, *says: AnswerEvent | Exception) -> None:
        self._says = says

    async def find_chat(self, name: str) -> Installed:
        return Installed(name, Release(1, "5e" * 32))

    def defaults(self, *_: Any) -> Defaults:
        return Defaults()

    def aliases(self) -> dict[str, str]:
        return {}

    def choice(self, _: str) -> None:
        return None

    async def generate(self, *_: Any) -> AsyncIterator[AnswerEvent]:
        for one in self._says:
            if isinstance(one, Exception):
                raise one
            yield one
