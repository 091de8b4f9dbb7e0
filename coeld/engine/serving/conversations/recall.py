"""Remembers what a prompt depends on but clients do not send back.

That is the date which some templates print, and the model's own spelling of its tool calls. With
another date or spelling, a conversation would leave the prefix cache at that token. Both are found
by a hash of the tenant and all messages up to their place, so only the same conversation gets them.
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

DATE_KEPT_S: Final = 7 * 86_400
"""An older conversation gets the current date, and is prefilled again."""
DATES_MAX: Final = 1024
SPELLING_CHARS_MAX: Final = 1 << 19
"""The longest context holds about this much, so a conversation does not displace its own calls."""
SAVE_INTERVAL_S: Final = 300
"""The file is written when the model closes, and otherwise this rarely, to spare SD cards."""
FORMAT: Final = {"format": 1}


class Recall:
    """Belongs to the scheduler's thread, except for saving and `has_news`. The least recently
    used entries go first."""

    def __init__(self, path: Path | None = None, reserve_bytes: int = 0) -> None:
        """With a `path`, the entries survive a restart, as the pages in the disk cache do. They
        are saved only while the disk has `reserve_bytes` free beside them."""
        self._reserve_bytes = reserve_bytes
        self._path, self._changed, self._save_due_s = path, False, 0.0
        self._dates_s: dict[str, float] = {}
        self._spellings: dict[str, tuple[str, ...]] = {}
        self._news = RecallEntries({}, {})
        if path is not None:
            with suppress(msgspec.ValidationError):
                self._dates_s, self._spellings = msgspec.convert(
                    read_cached(path, FORMAT), tuple[dict[str, float], dict[str, tuple[str, ...]]]
                )

    def applied(self, ask: GenerationRequest, now_s: float) -> GenerationRequest:
        """Return the request with its conversation's date, and its calls as they were written."""
        messages, date_s = list(ask.messages or ()), now_s
        for at, digest in enumerate(digests(ask)):
            if at < len(messages) - 1:  # the same first question begins a new conversation
                date_s = self._dates_s.get(digest, date_s)
            if spelling := self._spellings.pop(digest, ()):
                self._spellings[digest] = spelling
                messages[at] = replace(messages[at], spelling=spelling)
        is_recent = 0 <= now_s - date_s < DATE_KEPT_S
        return replace(ask, messages=tuple(messages), date_s=date_s if is_recent else now_s)

    def keep_date(self, digest: str, date_s: float) -> None:
        self._news.dates_s[digest] = date_s
        self._set_date(digest, date_s)

    def _set_date(self, digest: str, date_s: float) -> None:
        self._dates_s.pop(digest, None)
        self._dates_s[digest] = date_s
        if len(self._dates_s) > DATES_MAX:
            del self._dates_s[next(iter(self._dates_s))]
        self._changed = True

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
        return RecallEntries(self._dates_s.copy(), self._spellings.copy())

    @property
    def has_news(self) -> bool:
        return bool(self._news)

    def take_news(self) -> RecallEntries:
        """Return what this device's own requests have added since the last call."""
        news, self._news = self._news, RecallEntries({}, {})
        return news

    def add(self, entries: RecallEntries) -> None:
        """Take another member's entries. The later date holds, so their order does not matter."""
        for digest, date_s in entries.dates_s.items():
            if date_s > self._dates_s.get(digest, 0):
                self._set_date(digest, date_s)
        self._set_spellings(entries.spellings)

    def save_if_due(self) -> None:
        if time.monotonic() >= self._save_due_s:
            self.save()

    def save(self) -> None:
        if self._path is not None and self._changed:
            self._changed, self._save_due_s = False, time.monotonic() + SAVE_INTERVAL_S
            entries = self._dates_s.copy(), self._spellings.copy()
            with suppress(OSError):
                if free_bytes(self._path) < self._reserve_bytes + len(json.dumps(entries)):
                    self._changed = True
                    return
                for folder in reversed(self._path.parents[:2]):
                    folder.mkdir(0o700, exist_ok=True)
            write_cached(self._path, FORMAT, entries)
