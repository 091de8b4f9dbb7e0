"""Tests the line that shows the progress of a long prompt."""

import sys
from collections.abc import Iterator
from typing import Any

import pytest

from coeld.ui.render.prefill import ERASE_LINE, showing_prefill

LINE = "Reading the prompt: 25 % (1,000 of 4,000 tokens), about 65 s left"
TEXT = {"choices": []}


def progress(remaining_ms: int | None) -> dict[str, Any]:
    counts = {"total": 4000, "cache": 0, "processed": 1000, "time_ms": 300}
    return {"prompt_progress": counts | {"remaining_ms": remaining_ms}}


@pytest.mark.parametrize(
    ("terminal", "remaining_ms", "expected"),
    [(True, 65_000, ERASE_LINE + LINE + ERASE_LINE), (True, 200, ""), (False, 65_000, "")],
)
def test_only_a_long_prompt_on_a_terminal_shows_it(
    terminal, remaining_ms, expected, capsys, monkeypatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    monkeypatch.setenv("COLUMNS", "80")
    alive = [{"choices": [{"delta": {}, "finish_reason": None}]}] if expected else []
    chunks = showing_prefill(iter([progress(None), progress(remaining_ms), *alive, TEXT]))
    assert next(chunks) == TEXT
    assert capsys.readouterr() == ("", expected)


def test_an_interruption_erases_it(capsys, monkeypatch) -> None:
    def interrupted() -> Iterator[dict[str, Any]]:
        yield progress(65_000)
        raise KeyboardInterrupt

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with pytest.raises(KeyboardInterrupt):
        next(showing_prefill(interrupted()))
    assert capsys.readouterr().err.endswith(ERASE_LINE)
