"""Keeps recent responses of /v1/responses in memory, with their conversations. Pure.

The turns of a conversation repeat its earlier messages, its instructions and its tools. Each of
these is stored once for each tenant, under its hash, for as long as any response refers to it.
"""

import hashlib
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

from coeld.agent.api.openai.responses_answer import response_id
from coeld.errors import BadRequest
from coeld.wire.nesting import values_by_depth

STORED_BYTES_MAX: Final = 16 << 20
"""All stored values together may have this size, and so may the items that a request names."""
VALUE_BYTES: Final = 64
"""A value takes about this much memory beside its JSON, which can be as short as `{}`."""
REFERENCE_BYTES: Final = 8
REPEATED_FIELDS: Final = ("instructions", "tools")

Json = dict[str, Any]


@dataclass(slots=True)
class _Entry:
    value: Json
    digest: bytes
    size_bytes: int
    references: int = 0


class _Stored(NamedTuple):
    fields: list[_Entry]
    """Their union is the response."""
    messages: list[_Entry]


@dataclass(slots=True)
class _Memory:
    """Holds the responses of all tenants, by their tenant and id."""

    responses: dict[tuple[int, str], _Stored] = field(default_factory=dict)
    entries: dict[bytes, _Entry] = field(default_factory=dict)
    size_bytes: int = 0

    def delete(self, name: tuple[int, str]) -> None:
        stored = self.responses.pop(name)
        for entry in stored.fields + stored.messages:
            entry.references -= 1
            self.size_bytes -= REFERENCE_BYTES
            if not entry.references:
                self.size_bytes -= self.entries.pop(entry.digest).size_bytes


class Excerpt(msgspec.Struct):
    """Holds what one request needs of other members' stores."""

    conversation: list[Json] | None = None
    items: dict[str, Json] = {}
    response: Json | None = None
    size_bytes: int = 0

    def add(self, other: "Excerpt") -> None:
        self.conversation = self.conversation or other.conversation
        self.items |= other.items
        self.size_bytes += other.size_bytes


def is_reference(item: Json) -> bool:
    return item.get("type") == "item_reference" or item.keys() == {"id"}


class Conversations:
    """Stores each response of one tenant, and the conversation up to its end. The oldest of all
    tenants are evicted first."""

    def __init__(self, device: str = "", tenant: int = 0, memory: _Memory | None = None) -> None:
        self.device = device
        """The ids of its responses end with this."""
        self._tenant, self._memory = tenant, memory or _Memory()

    def of(self, tenant: int) -> "Conversations":
        """Return the conversations of another tenant, which share the limit with these."""
        return Conversations(self.device, tenant, self._memory)

    @property
    def size_bytes(self) -> int:
        return self._memory.size_bytes

    def keep(self, response: Json, messages: list[Json]) -> bool:
        """Store a response. Returns False, and evicts nothing, if it exceeds the limit alone."""
        own = dict(response)
        repeated = {name: own.pop(name) for name in REPEATED_FIELDS}
        stored = _Stored([*map(self._share, (own, repeated))], [*map(self._share, messages)])
        self._memory.responses[self._tenant, response["id"]] = stored
        entries = stored.fields + stored.messages
        if sum(entry.size_bytes + REFERENCE_BYTES for entry in entries) > STORED_BYTES_MAX:
            self.delete(response["id"])
            return False
        while self.size_bytes > STORED_BYTES_MAX:
            self._memory.delete(next(iter(self._memory.responses)))
        return True

    def response(self, ident: str) -> Json | None:
        if (stored := self._stored(ident)) is None:
            return None
        return {name: value for entry in stored.fields for name, value in entry.value.items()}

    def delete(self, ident: str) -> None:
        """Remove a stored response. Those that continue it keep their whole conversations."""
        self._memory.delete((self._tenant, ident))

    def before(self, ident: str | None) -> list[Json]:
        """Return the conversation that ended with the response `ident`. Raises BadRequest."""
        if ident is None:
            return []
        if (stored := self._stored(ident)) is None:
            raise BadRequest(
                f"The response {ident!r} is not known here or on a running member: send the whole "
                "conversation as input.",
                "previous_response_id",
                "previous_response_not_found",
            )
        return [entry.value for entry in stored.messages]

    def bytes_before(self, ident: str | None) -> int:
        """Return the size of what `before` returns."""
        stored = self._stored(ident or "")
        return sum(entry.size_bytes for entry in stored.messages) if stored else 0

    def resolve(self, items: list[Json], fetched: Excerpt) -> tuple[list[Json], int]:
        """Replace each `item_reference` by the output item that it names. Returns the items, and
        the size of those that were filled in. Raises BadRequest."""
        resolved, size_bytes = [*items], 0
        for number, item in enumerate(items):
            if is_reference(item):
                ident, where = str(item.get("id")), f"input[{number}].id"
                if not (found := fetched.items.get(ident) or self.item(ident)):
                    text = f"the item {ident!r} is not stored here or on a running member."
                    raise BadRequest(f"{where}: {text} Send the item itself.", where)
                resolved[number] = found
                size_bytes += _size_bytes(found, msgspec.json.encode(found))
            if size_bytes > STORED_BYTES_MAX:
                text = f"input refers to more than {STORED_BYTES_MAX} bytes of stored items."
                raise BadRequest(f"{text} Refer to fewer, and to each only once.", "input")
        return resolved, size_bytes

    def item(self, ident: str) -> Json | None:
        stored = self.response(response_id(ident))
        output: list[Json] = stored["output"] if stored else []
        return next((found for found in output if found["id"] == ident), None)

    def _stored(self, ident: str) -> _Stored | None:
        return self._memory.responses.get((self._tenant, ident))

    def _share(self, value: Json) -> _Entry:
        memory, encoded = self._memory, msgspec.json.encode(value)
        digest = hashlib.sha256(encoded).digest() + str(self._tenant).encode()
        if (entry := memory.entries.get(digest)) is None:
            entry = memory.entries[digest] = _Entry(value, digest, _size_bytes(value, encoded))
            memory.size_bytes += entry.size_bytes
        entry.references += 1
        memory.size_bytes += REFERENCE_BYTES
        return entry


def _size_bytes(value: Json, encoded: bytes) -> int:
    return len(encoded) + VALUE_BYTES * sum(values_by_depth(value))
