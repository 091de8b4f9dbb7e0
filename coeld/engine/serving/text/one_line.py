"""Puts JSON on one line while it is written. Pure.

A model that may not break its lines often closes the object instead, so the grammar allows line
breaks in JSON without a schema. They cannot occur within a JSON string.
"""


class OneLine:
    """Follows the text of one answer."""

    def __init__(self) -> None:
        self._last, self._is_indenting = "", False

    def joined(self, text: str) -> str:
        """Return the next piece of the text without line breaks and indentation."""
        kept = []
        for char in text:
            if char == "\n":
                kept.append(" " if self._last in (",", ":") and not self._is_indenting else "")
                self._is_indenting = True
            elif not (self._is_indenting and char in " \t"):
                kept.append(char)
                self._last, self._is_indenting = char, False
        return "".join(kept)
