"""Uses the web page through Playwright, in the system's Chromium."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import SkipTest

from playwright.sync_api import Browser, Page, sync_playwright

from lab.waiting import WAIT_S, until

FOUND = (
    shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
)
STRANGE_NAME = "device.test"
"""The browser resolves this name to this machine."""
RESOLVER_RULES = (
    f"MAP {STRANGE_NAME} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"
)
"""No other name resolves, so the browser contacts no host but this one."""
ANSWERED = (
    "document.querySelector('.reply:last-child footer small')?.textContent.includes('tokens')"
)
WARNS_OF_RELOAD = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))"
PHONE = {"viewport": {"width": 390, "height": 844}, "is_mobile": True, "has_touch": True}


@contextmanager
def chromium(resolver_rules: str = RESOLVER_RULES) -> Iterator[Browser]:
    """Playwright occupies this thread's event loop, so `asyncio.run` fails meanwhile."""
    if not FOUND:
        raise SkipTest("chromium is not installed")
    flags = [f"--host-resolver-rules={resolver_rules}", "--no-proxy-server", "--disable-gpu"]
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=FOUND, args=flags)) as browser,
    ):
        yield browser


def new_page(browser: Browser, **options: Any) -> Page:
    """Return a page with empty storage. Its `complaints` collect exceptions and logged errors,
    such as violations of its security policy."""
    page = browser.new_page(**options)
    page.set_default_timeout(1000 * WAIT_S)
    page.complaints = []
    page.on("pageerror", lambda error: page.complaints.append(error))
    page.on("console", lambda line: line.type == "error" and page.complaints.append(line))
    return page


def wait_for(page: Page, script: str, within_s: float = WAIT_S) -> None:
    """`Page.wait_for_function` needs `eval`, which the page's security policy forbids."""
    until(
        lambda: page.evaluate(f"Boolean({script})"),
        lambda: (script, page.inner_text("body")),
        within_s=within_s,
        poll_s=0.1,
    )


def ask(page: Page, text: str) -> None:
    page.fill("#text", text)
    page.keyboard.press("Enter")


def fill(page: Page, ident: str, value: str) -> None:
    """Set any kind of field, even in a closed panel."""
    page.eval_on_selector(f"#{ident}", "(field, value) => { field.value = value }", value)
    for event in "input", "change":
        page.dispatch_event(f"#{ident}", event)


def last_message(page: Page) -> dict[str, Any]:
    return page.evaluate("document.querySelector('#log > :last-child').message")


def titles(page: Page) -> list[str]:
    return page.locator("nav li > :first-child").all_text_contents()


def manual_example() -> Callable[..., Iterator[str]]:
    """Returns the manual's function that fails over as the page does."""
    manual = (Path(__file__).parents[2] / "docs/watching.md").read_text()
    names: dict[str, Any] = {}
    exec(manual.partition("```python")[2].partition("```")[0], names)
    return names["answer"]
