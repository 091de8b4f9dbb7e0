"""Names conversations by hashes, and defines what members remember of them. Pure."""

import json
from collections.abc import Iterator
from hashlib import sha256

from msgspec import Struct

from coeld.wire.images import with_notes
from coeld.wire.requests import GenerationRequest, Message


class RecallEntries(Struct, frozen=True):
    """Holds entries of coeld.engine.serving.conversations.recall, by the digest of their
    conversation."""

    dates_s: dict[str, float] = {}
    """Only releases up to 0.6.0 send and use these."""
    spellings: dict[str, tuple[str, ...]] = {}

    def __bool__(self) -> bool:
        return bool(self.spellings)


def digests(ask: GenerationRequest, *more: Message) -> Iterator[str]:
    """Yield a hash of the conversation up to each message. It omits what may differ next time:
    reasoning, ids, the marks of images, surrounding space and the order of arguments."""
    hashed = sha256(ask.cache_scope)
    for one in with_notes((*(ask.messages or ()), *more), ask.images):
        calls = [(call.name, call.arguments) for call in one.calls]
        hashed.update(json.dumps((one.role, one.content.strip(), calls), sort_keys=True).encode())
        yield hashed.hexdigest()[:32]
