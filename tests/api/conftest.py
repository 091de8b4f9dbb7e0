"""Provides a device with the usual settings, and a browser for the tests of the page."""

from collections.abc import Iterator

import pytest

from tests.fakes.agents import Device
from tests.harness.fake_device import serving_device
from tests.harness.page import Browser, Page, chromium, new_page


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    with serving_device(tmp_path_factory.mktemp("device")) as one:
        yield one


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as one:
        yield one


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with new_page(browser) as one:
        yield one
