"""Remembers what a prompt depends on but clients do not send back.

That is the model's own spelling of its tool calls. With another spelling, a conversation would
leave the prefix cache at that token. A spelling is found by a hash of the tenant and all messages
up to its place, so only the same conversation gets it.
Members pass their entries to each other, so that all build the same prompt.
"""

import json
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from coeld.host.small_files import read_cached, write_cached
from coeld.store.store import free_bytes
from coeld.wire.conversations import RecallEntries, digests
from coeld.wire.requests import GenerationRequest, Message

SPELLING_CHARS_MAX: Final = 1 << 19
"""The longest context holds about this much, so a conversation does not displace its own calls."""
SAVE_INTERVAL_S: Final = 300
"""The file is written when the model closes, and otherwise this rarely, to spare SD cards."""
FORMAT: Final = {"format": 1}
"""The file holds a pair. Its first part, where 0.6.0 keeps dates, is not used."""


class Recall:
    """Belongs to the scheduler's thread, except for saving and `has_news`. The least recently
    used entries go first."""

    def __init__(self, path: Path | None = None, reserve_bytes: int = 0) -> None:
        """With a `path`, the entries survive a restart, as the pages in the disk cache do. They
        are saved only while the disk has `reserve_bytes` free beside them."""
        self._reserve_bytes = reserve_bytes
        self._path, self._changed, self._save_due_s = path, False, 0.0
        self._spellings: dict[str, tuple[str, ...]] = {}
        self._news = RecallEntries({}, {})
        if path is not None:
            with suppress(msgspec.ValidationError):
                _, self._spellings = msgspec.convert(
                    read_cached(path, FORMAT), tuple[dict[str, float], dict[str, tuple[str, ...]]]
                )

    def applied(self, ask: GenerationRequest) -> GenerationRequest:
        """Return the request with its calls as they were written."""
        messages = list(ask.messages or ())
        for at, digest in enumerate(digests(ask)):
            if spelling := self._spellings.pop(digest, ()):
                self._spellings[digest] = spelling
                messages[at] = replace(messages[at], spelling=spelling)
        return replace(ask, messages=tuple(messages))

    def keep_spelling(self, ask: GenerationRequest, answer: Message) -> None:
        """Remember the spelling of an answer, or that it needs none."""
        *_, digest = digests(ask, answer)
        if answer.spelling != self._spellings.get(digest, ()):
            self._news.spellings[digest] = answer.spelling
        self._set_spellings({digest: answer.spelling})

    def _set_spellings(self, spellings: Mapping[str, tuple[str, ...]]) -> None:
        for digest, spelling in spellings.items():
            self._changed |= spelling != self._spellings.pop(digest, ())
            if spelling:
                self._spellings[digest] = spelling
        excess = sum(map(len, chain(*self._spellings.values()))) - SPELLING_CHARS_MAX
        while excess > 0:
            excess -= sum(map(len, self._spellings.pop(next(iter(self._spellings)))))

    def entries(self) -> RecallEntries:
        return RecallEntries(spellings=self._spellings.copy())

    @property
    def has_news(self) -> bool:
        return bool(self._news)

    def take_news(self) -> RecallEntries:
        """Return what this device's own requests have added since the last call."""
        news, self._news = self._news, RecallEntries({}, {})
        return news

    def add(self, entries: RecallEntries) -> None:
        """Take another member's entries."""
        self._set_spellings(entries.spellings)

    def save_if_due(self) -> None:
        if time.monotonic() >= self._save_due_s:
            self.save()

    def save(self) -> None:
        if self._path is not None and self._changed:
            self._changed, self._save_due_s = False, time.monotonic() + SAVE_INTERVAL_S
            entries: tuple[object, object] = {}, self._spellings.copy()
            with suppress(OSError):
                if free_bytes(self._path) < self._reserve_bytes + len(json.dumps(entries)):
                    self._changed = True
                    return
                for folder in reversed(self._path.parents[:2]):
                    folder.mkdir(0o700, exist_ok=True)
            write_cached(self._path, FORMAT, entries)
