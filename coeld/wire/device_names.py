"""Defines which characters a device's name may have, for its owner and for those who hear it."""

import re
from typing import Final

UNSAFE: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches what controls a terminal, breaks a line, reverses text or cannot be encoded. Unlike
`str.isprintable`, this does not depend on the Python version, which differs between members."""


def is_plain(text: str) -> bool:
    return not UNSAFE.search(text)


def plain_name(text: str) -> str:
    """Replaces unsafe characters and every kind of space by single ordinary spaces."""
    return " ".join(UNSAFE.sub(" ", text).split())
