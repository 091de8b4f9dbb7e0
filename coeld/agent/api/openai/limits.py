"""Words the validator's complaint about a field that is beyond a limit as a sentence."""

import re
from typing import Final

from coeld.agent.api.openai.forms import NAME_CHARS

SENTENCES: Final = {
    r"`array` of length <= (.+)": "at most {} entries are allowed. Send fewer",
    r"`str` of length <= (.+)": "at most {} characters are allowed. Shorten it",
    r"`(?:int|float)` <= (.+)": "must be at most {}",
    r"`(?:int|float)` >= (.+)": "must be at least {}",
    re.escape(f"`str` matching regex {NAME_CHARS!r}"): (
        "must have 1 to 128 characters, out of letters, digits and _ . : / -"
    ),
}


def in_words(complaint: str) -> str:
    """Returns the text that follows the field's name. Other complaints stay as they are."""
    for pattern, sentence in SENTENCES.items():
        if found := re.fullmatch(f"Expected {pattern}", complaint):
            return sentence.format(*found.groups())
    return complaint[0].lower() + complaint[1:]
