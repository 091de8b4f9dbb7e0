"""Streamed text is wrapped as the whole text would be."""

import textwrap
from random import Random

import pytest

from coeld.ui.render.word_wrap import WordWrapper


def streamed(text: str, columns: int, size: int = 3) -> str:
    wrapper = WordWrapper(columns)
    pieces = [wrapper.feed(text[at : at + size]) for at in range(0, len(text), size)]
    return "".join(pieces) + wrapper.flush()


def test_lines_break_where_textwrap_breaks_them() -> None:
    for seed in range(100):
        rng = Random(seed)
        lines = [" ".join("x" * rng.randint(1, 25) for _ in range(count)) for count in (20, 0, 9)]
        columns = rng.randint(15, 80)
        wanted = "\n".join(textwrap.fill(line, columns, break_long_words=False) for line in lines)
        assert streamed("\n".join(lines), columns, rng.randint(1, 9)) == wanted, f"{seed=}"


def test_fenced_code_keeps_its_lines() -> None:
    code = "  ```sh\n    ls -l one two three  \n  ```\n```ls```\n"
    assert streamed(code + "one two three", 10) == code + "one two\nthree"


@pytest.mark.parametrize(("columns", "text"), [(0, "a pipe gets every wor"), (80, "1. 你好，世界")])
def test_text_that_cannot_move_is_not_held_back(columns: int, text: str) -> None:
    assert WordWrapper(columns).feed(text) == text
