"""Checks the size of regular expressions in linear time, before anything compiles them."""

import re
from typing import Final

from coeld.constraint_limits import limits

CLASS: Final = r"\[(?:[^\]\\]++|\\.)*+\]?"
"""The closing bracket is optional, or each of many opening ones would be searched to the end."""
OPERATOR: Final = re.compile(rf"(?P<class>{CLASS}|\\[dDpPsSwW])|\\.|\(\??|[)|?*+{{]", re.DOTALL)


class SequenceCounter:
    """Follows the brackets and alternatives of an expression, and limits its longest sequence."""

    def __init__(self) -> None:
        self._length = 0
        self._groups: list[tuple[int, int]] = []
        """Each open group began at one length, and its longest alternative ended at the other."""

    @property
    def nesting(self) -> int:
        return len(self._groups)

    def add(self, symbol: str) -> None:
        """Any symbol but `)` and `|` is an item. Raises PastLimit."""
        start, longest = self._groups[-1] if self._groups else (0, 0)
        if symbol == "|":
            if self._groups:
                self._groups[-1] = start, max(longest, self._length)
            self._length = start
        elif symbol == ")":
            del self._groups[-1:]
            self._length = max(longest, self._length)
        else:
            self._length += 1
            limits.SEQUENCE.check(self._length)
            if symbol == "(":
                self._groups.append((self._length, self._length))


class RegexCounter:
    """Adds up the regular expressions of one request."""

    def __init__(self) -> None:
        self._operators = 0
        self._classes = 0
        self._seen: set[str] = set()

    def add(self, pattern: str) -> None:
        """Raises PastLimit."""
        if pattern in self._seen:
            return
        self._seen.add(pattern)
        limits.CHARACTERS.check(len(pattern))
        sequence = SequenceCounter()
        for found in OPERATOR.finditer(pattern):
            self._operators += 1
            limits.SYMBOLS.check(self._operators)
            if found["class"]:
                self._classes += 1
                limits.CLASSES.check(self._classes)
            elif (symbol := found[0][0]) != "\\":
                sequence.add(symbol)
