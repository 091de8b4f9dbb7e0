"""Limits the memory that the compiled grammars of unfinished answers take together."""

import threading
from typing import Final

from coeld.engine.serving.replies import Reply

GRAMMARS_BYTES_MAX: Final = 16 << 20
"""A single grammar may be larger."""
SMALL_GRAMMAR_BYTES: Final = 4 << 20
"""A grammar of up to this size is not counted, and never waits."""


class GrammarMemory:
    """Any thread may use it. A grammar counts until its request ends."""

    def __init__(self) -> None:
        self._held_bytes: dict[Reply, int] = {}
        self._lock = threading.RLock()

    def has_room(self, size_bytes: int) -> bool:
        with self._lock:
            held = {one: size for one, size in self._held_bytes.items() if not one.has_ended}
            self._held_bytes = held
            return not held or sum(held.values()) + size_bytes <= GRAMMARS_BYTES_MAX

    def take(self, reply: Reply, size_bytes: int, is_urgent: bool) -> bool:
        """Count the grammar of a request, or return False if it has to wait for room."""
        if size_bytes <= SMALL_GRAMMAR_BYTES:
            return True
        with self._lock:
            if is_taken := self.has_room(size_bytes) or is_urgent:
                self._held_bytes[reply] = size_bytes
            return is_taken


GRAMMARS: Final = GrammarMemory()
