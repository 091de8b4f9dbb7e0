"""Provides a browser for the tests of the page."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.browser import FOUND, Browser


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    if FOUND is None:
        pytest.skip("chromium is not installed")
    with Browser(tmp_path / "profile") as one:
        yield one
