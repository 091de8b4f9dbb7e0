"""The page, and the manual's program, go on when the device that they asked fails."""

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.page import (
    ANSWERED,
    STRANGE_NAME,
    WARNS_OF_RELOAD,
    Page,
    ask,
    last_message,
    manual_example,
    wait_for,
)

pytestmark = pytest.mark.swarm
FRAME_READY = "document.querySelector('iframe')?.ready"
REASONED = "document.querySelector('.reasoning p')?.textContent"


class Pair:
    """The page comes from `attic`. `shed` joins later."""

    def __init__(self, folder: Path) -> None:
        store, (seed, first, second) = folder / "store", free_ports(3)
        install(store)
        self.urls = [f"http://127.0.0.1:{port}/" for port in (first, second)]
        network, swarm = {"mqtt_port": seed}, {"neighbours": [f"127.0.0.1:{seed}"]}
        self.attic = Device(folder / "attic", store, api={"tcp_port": first}, network=network)
        self.shed = Device(folder / "shed", store, api={"tcp_port": second}, swarm=swarm)


@pytest.fixture
def pair(tmp_path: Path, page: Page) -> Iterator[Pair]:
    made = Pair(tmp_path)
    with running(made.attic):
        made.attic.wait(serving)
        page.goto(made.urls[0])
        with running(made.shed):
            wait_for(page, FRAME_READY)
            made.shed.wait(serving)
            yield made


@pytest.mark.timing
def test_reasoning_continues_at_a_member_when_the_device_falls_silent(
    pair: Pair, page: Page
) -> None:
    stranger = pair.urls[1].replace("127.0.0.1", "localhost")
    reaches = "{}.fetch('{}healthz').then(() => true, () => false)".format
    assert page.evaluate(reaches("frames[0]", pair.urls[1]))
    assert not page.evaluate(reaches("window", pair.urls[1]))
    assert not page.evaluate(reaches("frames[0]", stranger))
    assert page.evaluate(f"fetch('page/member?url={stranger}').then((r) => r.status)") == 404

    assert not page.evaluate(WARNS_OF_RELOAD)
    ask(page, "I will echo ponder")
    wait_for(page, REASONED)
    question = [{"role": "user", "content": "I will echo ponder"}]
    program = manual_example()(pair.urls, "none", "tiny", question)
    assert (next(program), next(program)) == ("", "")  # the role and the reasoning
    pair.attic.process.send_signal(signal.SIGSTOP)
    wait_for(page, ANSWERED)
    pair.attic.kill()

    reply = last_message(page)
    for request in map(json.loads, (reply["content"], "".join(program))):
        assert request["continue_final"]
        assert request["messages"][1]["reasoning"] == reply["reasoning"] == "I will echo"
    assert page.text_content(".notice") == "attic stopped answering, so shed continued."
    assert page.text_content("#devices .is-away strong") == "attic"
    assert page.evaluate(WARNS_OF_RELOAD)
    assert page.evaluate("document.getElementById('rescue').checkVisibility()")


@pytest.mark.slow
def test_text_continues_after_a_shutdown_and_the_page_returns(pair: Pair, page: Page) -> None:
    ask(page, "slowly")
    wait_for(page, "document.querySelector('.reply .text')?.textContent")
    pair.attic.stop()
    wait_for(page, ANSWERED)
    before, _, received = last_message(page)["content"].partition("you said: ")
    assert before == received != ""
    pair.attic.start()
    titles = "[...document.querySelectorAll('#devices .title')]"
    wait_for(page, f"{titles}.some((title) => /^attic.*this device/.test(title.textContent))")
    assert not page.evaluate(WARNS_OF_RELOAD)


@pytest.mark.slow
@pytest.mark.timing
def test_a_device_that_is_too_busy_for_status_keeps_its_answer(pair: Pair, page: Page) -> None:
    ask(page, "Hm ponder")
    wait_for(page, REASONED)
    stalled = {"patterns": [{"urlPattern": f"{pair.urls[0]}status*"}]}
    page.context.new_cdp_session(page).send("Fetch.enable", stalled)
    polls = f"performance.getEntriesByName('{pair.urls[1]}status?model=tiny').length"
    wait_for(page, f"frames[0].{polls} > 3")
    assert len(pair.attic.status()["requests"]) == 1
    assert "requests" not in pair.shed.status()["api"]


@pytest.mark.slow
def test_a_fallback_starts_an_interrupted_answer_over(pair: Pair, page: Page) -> None:
    def chunk(model: str, text: str, **more: object) -> str:
        fields = {"model": model, "choices": [{"delta": {"content": text}}]} | more
        return f"data: {json.dumps(fields)}\n\n"

    ours = {"answered_by_model": "small", "dropped_messages": 0}
    end = chunk("small", "", usage={"completion_tokens": 1, "x_coeld": ours}) + "data: [DONE]\n\n"
    streams = [chunk("large", "Once"), chunk("small", " more") + end, chunk("small", "Anew") + end]
    page.route("**/chat/completions", lambda route: route.fulfill(body=streams.pop(0)))
    ask(page, "Hello")
    wait_for(page, ANSWERED)
    assert last_message(page)["content"] == "Anew"
    assert "large became unavailable, so small started" in page.text_content(".notice")
    assert "small, 1 tokens" in page.text_content(".reply")


@pytest.mark.slow
def test_an_outdated_address_is_not_contacted(pair: Pair, page: Page) -> None:
    """Another machine may have that address by now, and would get the page's key."""
    ask(page, "Hm ponder")
    wait_for(page, REASONED)
    page.evaluate("{ let now = Date.now(); Date.now = () => (now += 61_000) }")
    pair.attic.kill()
    wait_for(page, "document.querySelector('#verdict a') && !document.querySelector('.busy')")
    assert page.evaluate("frames[0].performance.getEntriesByType('resource').length") == 0
    assert page.evaluate("document.querySelector('#verdict a').href") == pair.urls[1]
    assert page.evaluate(REASONED) == "Hm"
    assert page.text_content(".trouble").startswith("attic does not answer.")
    assert page.evaluate(WARNS_OF_RELOAD)


@pytest.mark.slow
def test_without_an_open_port_the_page_says_why_and_waits(pair: Pair, page: Page) -> None:
    """For a page that comes by a name, a member's loopback address is another machine."""
    key = pair.attic.request("POST", "/keys", {"add": "page"})[1]["key"]
    page.goto(f"{pair.urls[0].replace('127.0.0.1', STRANGE_NAME)}#key={key}")
    ask(page, "Hm ponder")
    wait_for(page, "document.getElementById('requests').textContent")
    pair.attic.kill()
    wait_for(page, "document.querySelector('.trouble').textContent.includes('open port')")
    panel = page.inner_text("#swarm")
    assert "tokens" not in panel
    assert "CPU" not in panel
    pair.attic.start()
    wait_for(page, ANSWERED)
    assert page.text_content(".notice") == "attic was interrupted, and continued the answer."
