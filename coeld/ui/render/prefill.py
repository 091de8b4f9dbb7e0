"""Shows the progress of a long prompt in one line on stderr, if that is a terminal."""

import shutil
import sys
from collections.abc import Iterator
from typing import Any, Final

from coeld.units import duration_text

LONG_MS: Final = 1000
"""A prefill that takes less in all shows no progress, which would only flicker."""
ERASE_LINE: Final = "\r\x1b[K"


def showing_prefill(chunks: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Show the chunks that report progress, and yield the others. The line is erased before the
    next of those, and when the stream fails or is interrupted."""
    shown = ""
    try:
        for chunk in chunks:
            if shown and _is_keep_alive(chunk):
                continue
            progress = chunk.get("prompt_progress")
            line = progress_text(progress) if progress and sys.stderr.isatty() else ""
            if line != shown:
                _draw(shown := line)
            if not progress:
                yield chunk
    finally:
        if shown:
            _draw("")


def progress_text(progress: dict[str, Any]) -> str:
    """Describe a `prompt_progress`, or return "" if the prefill is short or complete."""
    processed, total = progress["processed"], progress["total"]
    remaining_ms = progress.get("remaining_ms")
    if not remaining_ms or progress["time_ms"] + remaining_ms < LONG_MS:
        return ""
    return (
        f"Reading the prompt: {100 * processed // total} % ({processed:,} of {total:,} tokens), "
        f"about {duration_text(remaining_ms / 1000)} left"
    )


def _is_keep_alive(chunk: dict[str, Any]) -> bool:
    return "prompt_progress" not in chunk and any(
        not (choice.get("delta") or choice.get("text") or choice.get("finish_reason"))
        for choice in chunk.get("choices", ())
    )


def _draw(line: str) -> None:
    fitted = line[: shutil.get_terminal_size().columns - 1]  # a wrapped line could not be erased
    print(ERASE_LINE + fitted, end="", file=sys.stderr, flush=True)
