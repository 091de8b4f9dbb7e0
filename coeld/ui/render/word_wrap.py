"""Breaks streamed text between words, at a terminal's width.

A word is held back until it is complete. Fenced code and words longer than a line get no line
breaks, so that they can be copied.
"""

import os
import unicodedata
from typing import Final, TextIO

FENCES: Final = "```", "~~~"
TAB_COLUMNS: Final = 8


def terminal_columns(stream: TextIO) -> int:
    """Return the width of the stream's terminal, or 0 if it has none."""
    try:
        return os.get_terminal_size(stream.fileno()).columns
    except (OSError, ValueError):
        return 0


class WordWrapper:
    """Wraps one text. With 0 columns, the text passes unchanged."""

    def __init__(self, columns: int) -> None:
        self._columns = columns
        self._line = ""
        """The part of the current line that has been returned."""
        self._held = ""
        """An incomplete word and the spaces before it."""
        self._in_code = False

    def feed(self, text: str) -> str:
        """Return what can be printed after this piece of the text."""
        return "".join(map(self._add, text)) if self._columns else text

    def flush(self) -> str:
        """Return the held word, on a new line if it does not fit."""
        text, self._held = self._held, ""
        can_break = text.startswith(" ") and text.strip() and self._line and not self._in_code
        if can_break and width(self._line + text) > self._columns:
            self._line = text.lstrip(" ")
            return "\n" + self._line
        self._line += text
        return text

    def end_line(self) -> str:
        """Return the held word and a line break, unless the line is empty."""
        return self._add("\n") if self._line or self._held else ""

    def _add(self, character: str) -> str:
        if character == "\n":
            text = self.flush() + "\n"
            line, self._line = self._line.strip(), ""
            if line.startswith(FENCES) and line[0] not in line.lstrip(line[0]):
                self._in_code = not self._in_code
            return text
        text = self.flush() if character == " " and self._held.strip() else ""
        self._held += character
        # Only a word after a space can move. Chinese and Japanese have no spaces to wait for.
        can_move = self._held.startswith(" ") and not self._in_code and width(character) < 2
        return text if can_move and len(self._held) <= self._columns else text + self.flush()


def width(text: str) -> int:
    """Count the columns that a terminal needs for the text."""
    if text.isascii():
        return len(text.expandtabs(TAB_COLUMNS))
    spacing = (each for each in text.expandtabs(TAB_COLUMNS) if not unicodedata.combining(each))
    return sum(2 if unicodedata.east_asian_width(each) in ("W", "F") else 1 for each in spacing)
