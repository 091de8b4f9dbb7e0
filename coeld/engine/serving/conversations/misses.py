"""Logs where a long prompt has left the prefix cache. The log never holds a prompt's text."""

import logging
from array import array
from collections import deque
from collections.abc import Sequence
from typing import Final

import numpy as np

from coeld.engine.core.batching import SHORT_PROMPT_TOKENS
from coeld.engine.serving.text.history import Messages
from coeld.engine.serving.text.tokenizer import ModelText, decoded
from coeld.sizing.context import PAGE_TOKENS

RECENT_PROMPTS: Final = 16

log = logging.getLogger(__name__)


class MissLog:
    """Compares a prompt with its client's recent ones, to tell a changed prompt from a longer or
    evicted one."""

    def __init__(self, text: ModelText) -> None:
        self._text = text
        self._recent = deque[tuple[bytes, Sequence[int]]](maxlen=RECENT_PROMPTS)

    def add(self, scope: bytes, prompt: Sequence[int]) -> None:
        if len(prompt) > 2 * PAGE_TOKENS:  # any prompt would seem to continue a shorter one
            self._recent.append((scope, array("i", prompt)))

    def check(self, scope: bytes, prompt: Sequence[int], cached: int, messages: Messages) -> None:
        """Log a long prefill, unless the prompt only continues a cached one."""
        if len(prompt) - cached <= SHORT_PROMPT_TOKENS:
            return
        own = (earlier for sender, earlier in self._recent if sender == scope)
        matches = [(common_prefix(prompt, earlier), len(earlier)) for earlier in own]
        same, length = max(matches, default=(0, len(prompt)))
        if same > cached + PAGE_TOKENS:
            cause = f"it matches a recent prompt, no longer cached, up to token {same}"
        elif same < length - PAGE_TOKENS:
            cause = f"it diverges at token {max(same, cached)}"
        else:
            return
        log.info(
            "prefix cache miss for %s: %d of %d prompt tokens are cached; %s%s",
            self._text.manifest.name,
            cached,
            len(prompt),
            cause,
            self._place(prompt, max(same, cached), messages) if messages else "",
        )

    def _place(self, prompt: Sequence[int], position: int, messages: Messages) -> str:
        """Name the first message whose text ends after this token. Tools, calls and the template's
        own text lie before or between the messages' texts."""
        tokenizer = self._text.tokenizer
        source = "".join(decoded(tokenizer, prompt))
        offset, end = sum(map(len, decoded(tokenizer, prompt[: position + 1]))), 0
        for number, message in enumerate(messages, 1):
            content = message.content.strip()
            if content and (start := source.find(content, end)) >= 0:
                end = start + len(content)
                if offset <= end:
                    relation = "in" if start < offset else "before"
                    return f", {relation} message {number} of {len(messages)} ({message.role})"
        return ", at the end of the messages"


def common_prefix(one: Sequence[int], other: Sequence[int]) -> int:
    length = min(len(one), len(other))
    return int(np.flatnonzero(np.not_equal(one[:length], other[:length])).min(initial=length))
