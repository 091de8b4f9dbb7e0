"""Remembers what a prompt depends on but clients do not send back.

That is the model's own spelling of its tool calls. With another spelling, a conversation would
leave the prefix cache at that token. A spelling is found by a hash of the client and all messages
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

from coeld.host.saved_prompts import tenant_in, with_tenant
from coeld.host.small_files import read_cached, write_cached
from coeld.store.store import free_bytes
from coeld.wire.conversations import RecallEntries, digests
from coeld.wire.requests import GenerationRequest, Message

SPELLING_CHARS_MAX: Final = 1 << 19
"""The longest context holds about this much, so a conversation does not displace its own calls."""
SAVE_INTERVAL_S: Final = 300
"""The files are written when the model closes, and otherwise this rarely, to spare SD cards."""
FILE: Final = "spellings.json"
FORMAT: Final = {"format": 2}


class Recall:
    """Belongs to the scheduler's thread, except for saving and `has_news`. The least recently
    used entries go first."""

    def __init__(self, stem: Path | None = None, reserve_bytes: int = 0) -> None:
        """With a `stem` of coeld.host.saved_prompts, the entries of this device's own answers
        survive a restart, as the pages in the disk cache do. They are saved only while the disk has
        `reserve_bytes` free beside them."""
        self._stem, self._reserve_bytes, self._save_due_s = stem, reserve_bytes, 0.0
        self._spellings: dict[str, tuple[str, ...]] = {}
        self._tenants: dict[str, int] = {}
        """Maps the digests of this device's own entries to their tenants."""
        self._unsaved: set[int] = set()
        """The entries of these tenants have changed."""
        self._news = RecallEntries({}, {})
        for folder in stem.parent.glob(f"{stem.name}.*") if stem else ():
            if (tenant := tenant_in(folder.name)) is not None:
                with suppress(msgspec.ValidationError):
                    saved = read_cached(folder / FILE, FORMAT)
                    spellings = msgspec.convert(saved, dict[str, tuple[str, ...]])
                    self._tenants |= dict.fromkeys(spellings, tenant)
                    self._set_spellings(spellings)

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
            self._tenants[digest] = ask.tenant
        self._unsaved |= self._set_spellings({digest: answer.spelling})

    def _set_spellings(self, spellings: Mapping[str, tuple[str, ...]]) -> set[int]:
        """Return the tenants whose own entries these have changed."""
        changed = set()
        for digest, spelling in spellings.items():
            if spelling != self._spellings.pop(digest, ()) and digest in self._tenants:
                changed.add(self._tenants[digest])
            if spelling:
                self._spellings[digest] = spelling
            else:
                self._tenants.pop(digest, None)
        excess = sum(map(len, chain(*self._spellings.values()))) - SPELLING_CHARS_MAX
        while excess > 0:
            oldest = next(iter(self._spellings))
            excess -= sum(map(len, self._spellings.pop(oldest)))
            self._tenants.pop(oldest, None)
        return changed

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
        self._unsaved |= self._set_spellings(entries.spellings)

    def save_if_due(self) -> None:
        if time.monotonic() >= self._save_due_s:
            self.save()

    def save(self) -> None:
        if self._stem is None or not self._unsaved:
            return
        self._save_due_s = time.monotonic() + SAVE_INTERVAL_S
        for tenant in self._unsaved.copy():
            self._unsaved.discard(tenant)
            spellings, folder = self._spellings.copy(), with_tenant(self._stem, tenant)
            own = {d: each for d, each in spellings.items() if self._tenants.get(d) == tenant}
            with suppress(OSError):
                if free_bytes(folder) < self._reserve_bytes + len(json.dumps(own)):
                    self._unsaved.add(tenant)
                    continue
                for each in folder.parent, folder:
                    each.mkdir(0o700, exist_ok=True)
            write_cached(folder / FILE, FORMAT, own)
