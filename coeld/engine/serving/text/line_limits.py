"""Ends a completion at the start of a line: where its block of code ends, or when time is up."""

import time

from coeld.wire.requests import GenerationRequest


class LineLimits:
    """Follows the text of one answer, from its first token on."""

    def __init__(self, ask: GenerationRequest) -> None:
        self._indent_min, self._decode_s_max = ask.indent_min, ask.decode_s_max
        self._indent: int | None = None
        """Counts the spaces and tabs of a new line, until something else follows."""
        self._began_s: float | None = None
        self.is_reached = False

    def kept(self, text: str, is_new: bool = True) -> str:
        """Return the part of the next text that belongs to the answer. Time does not count for text
        that an earlier coordinator has sent."""
        if self.is_reached:
            return ""
        is_late = is_new and self._is_late()
        for at, char in enumerate(text):
            if self._indent is not None and char in " \t":
                self._indent += 1
                continue
            is_outside = self._indent is not None and self._indent < self._indent_min
            if is_outside or (is_late and char == "\n"):
                self.is_reached = True
                return text[: at if is_outside else at + 1]
            self._indent = 0 if char == "\n" else None
        return text

    def _is_late(self) -> bool:
        now_s = time.monotonic()
        if self._began_s is None:
            self._began_s = now_s
        return 0 < self._decode_s_max < now_s - self._began_s
