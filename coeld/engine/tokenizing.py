"""Encodes and decodes large texts in chunks.

The tokenizers library needs over 100 bytes per character and cannot be interrupted. A text is
therefore cut where no token spans the cut, and each chunk is processed behind the end of the one
before, so that it is not treated as the start of a text (sentencepiece would add a space).
"""

import re
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from tokenizers import Tokenizer

CHUNK_CHARS: Final = 1 << 15
CHUNK_TOKENS: Final = 1 << 13
OVERLAP_CHARS: Final = 256
OVERLAP_TOKENS: Final = 8
CUTS_TRIED: Final = 16
WORD_END: Final = re.compile(r"(?<=\w)\W")
HALF: Final = "\ufffd"
"""What half a character is decoded to."""


def encoded(tokenizer: Tokenizer, text: str) -> Iterator[list[int]]:
    """The tokens of the whole text. Only inside a run of CHUNK_CHARS without a word end may they
    be split differently than in a single pass."""
    start = 0
    while start < len(text):
        end = _next_cut(tokenizer, text, start + CHUNK_CHARS)
        yield _continuation(tokenizer, text, start, end) or _encode(tokenizer, text[start:end])
        start = end


def decoded(tokenizer: Tokenizer, tokens: Sequence[int]) -> Iterator[str]:
    """The text of the tokens, special ones included."""
    start = 0
    while start < len(tokens):
        ends = range(start + CHUNK_TOKENS, start + CHUNK_TOKENS + CUTS_TRIED)
        end = next((at for at in ends if whole_tail(tokenizer, tokens, at)), ends[0])
        before = whole_tail(tokenizer, tokens, start)
        text = tokenizer.decode([*before, *tokens[start:end]], skip_special_tokens=False)
        yield text[len(tokenizer.decode(before, skip_special_tokens=False)) :]
        start = end


def whole_tail(tokenizer: Tokenizer, tokens: Sequence[int], end: int) -> Sequence[int]:
    """The fewest tokens before `end` that decode to whole characters; empty if none are near."""
    for start in reversed(range(max(0, end - OVERLAP_TOKENS), end)):
        text = tokenizer.decode(tokens[start:end])
        if text and HALF not in text:
            return tokens[start:end]
    return ()


def _next_cut(tokenizer: Tokenizer, text: str, earliest: int) -> int:
    if earliest + CHUNK_CHARS >= len(text):
        return len(text)
    word_ends = (end.start() for end in WORD_END.finditer(text, earliest, earliest + CHUNK_CHARS))
    cuts = chain(islice(word_ends, CUTS_TRIED), range(earliest, earliest + CUTS_TRIED))
    return next(
        (at for at in cuts if _continuation(tokenizer, text, at, at + OVERLAP_CHARS)), earliest
    )


def _continuation(tokenizer: Tokenizer, text: str, start: int, end: int) -> list[int]:
    """The tokens of text[start:end] in context; empty if a token spans `start`."""
    left = max(0, start - OVERLAP_CHARS)
    before, both = _encode(tokenizer, text[left:start]), _encode(tokenizer, text[left:end])
    return both[len(before) :] if both[: len(before)] == before else []


def _encode(tokenizer: Tokenizer, text: str) -> list[int]:
    # Only the batch call releases the GIL.
    return list(tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids)
