"""Provides a browser for the tests of the page."""

from collections.abc import Iterator

import pytest

from tests.harness.page import Browser, Page, chromium, new_page


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as one:
        yield one


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with new_page(browser) as one:
        yield one
