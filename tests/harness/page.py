"""Uses the web page in a browser."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.harness.browser import Browser

ANSWERED = (
    "document.querySelector('.reply:last-child footer small')?.textContent.includes('tokens')"
)


def ask(browser: Browser, text: str) -> None:
    browser.run("document.getElementById('text').focus()")
    browser.type(text)
    browser.key("Enter", "\r")


def text_of(browser: Browser, selector: str) -> str:
    return browser.run(f"document.querySelector({selector!r}).textContent")


def click(browser: Browser, selector: str) -> None:
    browser.until(f"document.querySelector({selector!r})")
    browser.run(f"document.querySelector({selector!r}).click()")


def fill(browser: Browser, ident: str, value: str) -> None:
    browser.run(f"""{{
        const input = Object.assign(document.getElementById({ident!r}), {{ value: {value!r} }});
        for (const kind of ["input", "change"])
            input.dispatchEvent(new Event(kind, {{ bubbles: true }}));
    }}""")


def last_message(browser: Browser) -> dict[str, Any]:
    return browser.run("document.querySelector('#log > :last-child').message")


def manual_example() -> Callable[..., Iterator[str]]:
    """Returns the manual's function that fails over as the page does."""
    manual = (Path(__file__).parents[2] / "docs/watching.md").read_text()
    names: dict[str, Any] = {}
    exec(manual.partition("```python")[2].partition("```")[0], names)
    return names["answer"]
