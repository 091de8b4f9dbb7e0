"""In a real browser, the page asks for the default alias, and gets its fallback while a needed
daemon is off. Both models are trained."""

from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons.driver import DRAIN_S_MAX, GRANITE
from tests.harness.house import ALIAS, SMOL, answering, two_boards
from tests.harness.page import ANSWERED, Page, ask, chromium, fill, last_message, new_page, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.usefixtures("real_store")]
QUESTION = "What is the capital of France? Answer in one sentence."
STORY = "Tell a long story about a lighthouse."


def new_chat(page: Page, question: str) -> None:
    page.click("#new-chat")
    fill(page, "temperature", "0")
    ask(page, question)


def who_answers(page: Page) -> str:
    new_chat(page, QUESTION)
    wait_for(
        page,
        f"document.querySelector('#log').innerText.includes('France') && {ANSWERED}",
        DRAIN_S_MAX,
    )
    assert "Paris" in last_message(page)["content"]
    return last_message(page)["answeredBy"]


def test_the_page_gets_the_fallback_while_a_needed_daemon_is_off(
    tmp_path: Path, granite_store: Store
) -> None:
    with (
        two_boards(tmp_path, granite_store) as (asked, needed),
        chromium() as browser,
        new_page(browser) as page,
    ):
        sent = []
        page.on("request", lambda one: "completions" in one.url and sent.append(one.post_data_json))
        page.goto(f"http://127.0.0.1:{asked.settings['api']['tcp_port']}/")
        wait_for(page, "document.getElementById('model').value")
        assert who_answers(page) == GRANITE

        new_chat(page, STORY)
        wait_for(page, "document.querySelector('.busy .text')?.textContent", DRAIN_S_MAX)
        needed.kill()
        note = f"{GRANITE} became unavailable, so {SMOL} started the answer again."
        wait_for(page, f"document.querySelector('.notice').textContent === '{note}'", DRAIN_S_MAX)
        page.click("#send")  # stops the story
        assert who_answers(page) == SMOL
        wait_for(page, "document.querySelector('#devices .is-away')")
        wait_for(page, "document.getElementById('verdict').innerText.includes('falls back')")
        assert "remove" not in page.inner_text("#verdict")

        page.click("#show-catalogue")
        row = page.inner_text(f"#installed [data-model='{ALIAS}']")
        assert f"Uses {GRANITE}, and falls back to {SMOL}. {SMOL} answers now." in row
        assert page.locator("#installed li:has(.tag:text('default'))").all_inner_texts() == [row]
        page.click("#close-catalogue")

        needed.start()
        asked.wait(lambda status: answering(status) == GRANITE, DRAIN_S_MAX)
        assert who_answers(page) == GRANITE
        assert {body["model"] for body in sent} == {ALIAS}
