"""The page loses no message with two tabs, full storage, a reload or a tab that dies.

It comes by a name over plain HTTP, as on a LAN, so it is no secure context."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Error

from lab.daemons.driver import free_ports
from lab.waiting import WAIT_S, until
from tests.harness.fake_device import serving_device
from tests.harness.page import (
    ANSWERED,
    STRANGE_NAME,
    WARNS_OF_RELOAD,
    Browser,
    Page,
    ask,
    fill,
    last_message,
    titles,
    wait_for,
)

pytestmark = pytest.mark.swarm
SAMPLES = Path(__file__).parents[1] / "samples"
WRITING = "document.querySelector('.reply.busy .text')?.textContent"
INCOMPLETE = "document.querySelector('.reply:last-child small')?.textContent.includes('incomplete')"
FILL_STORAGE = """() => {
    const messages = [{ role: "user", content: "" }];
    for (let step = 1 << 23; step; step >>= 1) {
        const before = messages[0].content;
        messages[0].content += "x".repeat(step);
        const chat = JSON.stringify({ id: "old", title: "Old", at: 1, messages });
        try { localStorage["coeld.chat.old"] = chat } catch { messages[0].content = before }
    }
}"""
NewTab = Callable[[], Page]


@pytest.fixture(scope="module")
def link(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    (port,) = free_ports(1)
    with serving_device(tmp_path_factory.mktemp("tabs"), api={"tcp_port": port}) as one:
        one.request("POST", "/api/create", {"model": "nick", "from": "tiny", "stream": False})
        key = one.request("POST", "/keys", {"add": "page"})[1]["key"]
        yield f"http://{STRANGE_NAME}:{port}/#key={key}"


@pytest.fixture
def new_tab(browser: Browser, link: str) -> Iterator[NewTab]:
    """The tabs share their storage, and accept every dialog."""
    errors: list[Error] = []

    def open_tab() -> Page:
        tab = context.new_page()
        tab.on("dialog", lambda dialog: dialog.accept("Renamed"))
        tab.on("pageerror", lambda error: errors.append(error))
        tab.goto(link)
        wait_for(tab, "document.getElementById('model').value && !isSecureContext")
        return tab

    with closing(browser.new_context()) as context:
        context.set_default_timeout(1000 * WAIT_S)
        yield open_tab
    assert errors == []


def exchange(tab: Page, text: str) -> None:
    ask(tab, text)
    wait_for(tab, f"log.lastChild?.previousSibling.message.content === {text!r} && {ANSWERED}")


def shown(tab: Page) -> list[str]:
    return tab.evaluate("[...log.children].map(({ message }) => message.content.trim())")


def stored(tab: Page) -> list[dict[str, Any]]:
    entries = tab.evaluate("({ ...localStorage })")
    return [json.loads(text) for name, text in entries.items() if name.startswith("coeld.chat.")]


def press(tab: Page, title: str, button: str) -> None:
    tab.hover(f"nav li:has-text('{title}')")
    tab.click(f"nav li:has-text('{title}') .{button}")


def test_a_second_tab_follows_an_answer_renames_its_chat_and_waits(new_tab: NewTab) -> None:
    first, second = new_tab(), new_tab()
    ask(first, "slowly")
    second.click("nav li button")
    wait_for(second, WRITING)
    ask(second, "short")
    assert "busy" in second.inner_text("#elsewhere")
    press(second, "slowly", "rename")
    first.keyboard.press("Escape")
    wait_for(second, INCOMPLETE)
    assert (shown(second), second.input_value("#text")) == (shown(first), "short")
    exchange(second, "short")
    until(lambda: shown(first)[2:] == ["short", "you said: short"])
    (chat,) = stored(first)
    assert [message["content"].strip() for message in chat["messages"]] == shown(first)
    assert titles(first) == titles(second) == [chat["title"]] == ["Renamed"]


@pytest.mark.slow
def test_tabs_that_ask_at_the_same_moment_keep_both_exchanges(new_tab: NewTab) -> None:
    """The second tab's clock is wrong, so it does not see that the chat is busy."""
    first = new_tab()
    exchange(first, "hello")
    second = new_tab()
    second.evaluate("{ const { now } = Date; Date.now = () => now() + 60_000 }")
    ask(first, "slowly")
    wait_for(second, "log.children.length === 4")
    exchange(second, "short")
    wait_for(first, "log.children.length === 6")
    first.keyboard.press("Escape")
    wait_for(first, "!document.querySelector('.busy')")
    texts = shown(first)
    assert (texts[::2], texts[5]) == (["hello", "slowly", "short"], "you said: short")
    until(lambda: shown(second) == texts)
    assert shown(new_tab()) == texts


CROSSED_WRITES = """async (seed) => {
    const { Replica } = await import("/page/replica.js");
    const below = (count) => (seed = (seed * 48271) % 2147483647) % count;
    const old = [{ role: "user", content: "old" }, { role: "assistant", content: "old!" }];
    let stored = JSON.stringify({ id: "a", title: "", at: 1, messages: old });
    const tabs = [0, 1, 2].map(() => new Replica("a")), kept = new Set(["old", "old!"]);
    const pull = (tab) => tab.merge(JSON.parse(stored));
    const push = (tab) => { stored = JSON.stringify(tab) };
    tabs.forEach(pull);
    for (let step = 0; step < 40; step++) {
        const tab = tabs[below(3)], kind = below(8), content = `${step}`;
        if (below(2)) pull(tab);
        const { chat } = tab, { messages } = chat;
        if (kind === 0) chat.title = content;
        else if (kind === 1) {
            messages.splice(2 * below(step + 1)).forEach((one) => kept.delete(one.content));
        } else {
            messages.push({ role: "user", content }, { role: "assistant", content: `${content}!` });
            kept.add(content).add(`${content}!`);
        }
        push(tab);
    }
    let rounds = 0;
    while (tabs.filter((tab) => pull(tab) && !push(tab)).length && ++rounds < 9);
    return [rounds, [...kept], [...tabs.map(({ chat }) => chat), JSON.parse(stored)]];
}"""
"""Three tabs ask, edit and rename, and half of their writes overwrite what they have not seen."""


def test_writes_that_cross_lose_nothing_and_settle(new_tab: NewTab) -> None:
    tab = new_tab()
    for seed in range(1, 31):
        rounds, kept, copies = tab.evaluate(CROSSED_WRITES, seed)
        texts = [message["content"] for message in copies[0]["messages"]]
        assert (rounds <= 2, sorted(texts)) == (True, sorted(kept)), seed
        assert [f"{question}!" for question in texts[::2]] == texts[1::2], seed
        assert len({json.dumps([copy["title"], copy["messages"]]) for copy in copies}) == 1, seed


@pytest.mark.slow
@pytest.mark.parametrize("question", ["hello", "slowly"])
def test_a_chat_that_another_tab_has_deleted_stays_so(new_tab: NewTab, question: str) -> None:
    first = new_tab()
    ask(first, question)
    wait_for(first, "document.querySelector('.reply .text')?.textContent")
    first.fill("#text", "draft")
    second = new_tab()
    press(second, question, "delete")
    wait_for(first, "document.getElementById('elsewhere').innerText.includes('deleted')")
    assert first.input_value("#text") == "draft"
    exchange(first, "more")
    until(lambda: titles(second) == ["more"])
    assert len(first.evaluate("Object.keys(localStorage)")) == 2  # the chat and the key


@pytest.mark.slow
def test_a_reload_keeps_the_tabs_chat_its_draft_and_its_model(new_tab: NewTab) -> None:
    first, second = new_tab(), new_tab()
    first.select_option("#model", "nick")
    exchange(first, "older")
    exchange(second, "newer")
    first.fill("#text", "draft")
    file = {"name": "a.txt", "mimeType": "text/plain", "buffer": b"notes"}
    first.set_input_files("#image-files", file)
    wait_for(first, "document.querySelector('#attached button')")
    first.reload()
    wait_for(first, f"model.value === 'nick' && {ANSWERED}")
    assert (shown(first)[0], first.input_value("#text")) == ("older", "draft")
    assert "a.txt" in first.inner_text("#attached")

    first.evaluate("void (requestAnimationFrame = () => 0)")  # the next frame is late
    first.click("#new-chat")
    assert first.input_value("#model") == "tiny"
    fill(first, "system-text", "Be brief.")
    first.reload()
    wait_for(first, "document.getElementById('system-text').value === 'Be brief.'")
    assert shown(first) == []


@pytest.mark.slow
@pytest.mark.parametrize("by_another_tab", [False, True])
def test_a_chat_without_room_outlives_a_reload_and_is_saved_once_there_is_room(
    new_tab: NewTab, by_another_tab: bool
) -> None:
    tab = new_tab()
    tab.evaluate(FILL_STORAGE)
    exchange(tab, "hello")
    tab.reload()
    wait_for(tab, f"document.getElementById('no-room').checkVisibility() && {ANSWERED}")
    assert tab.evaluate(WARNS_OF_RELOAD)
    press(new_tab() if by_another_tab else tab, "Old", "delete")
    wait_for(tab, "document.getElementById('no-room').hidden")
    assert not tab.evaluate(WARNS_OF_RELOAD)
    tab.close()
    later = new_tab()
    until(lambda: shown(later) == ["hello", "you said: hello"])
    assert not later.is_visible(".trouble")


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["reload", "close", "crash"])
def test_an_interrupted_answer_is_kept_and_marked(new_tab: NewTab, ending: str) -> None:
    tab = new_tab()
    ask(tab, "slowly")
    wait_for(tab, "JSON.stringify({ ...localStorage }).includes('word word')")
    arrived = last_message(tab)["content"]
    if ending == "crash":
        arrived = "word word"
        with suppress(Error):
            tab.goto("chrome://crash")
    getattr(tab, "reload" if ending == "reload" else "close")()
    tab = tab if ending == "reload" else new_tab()
    wait_for(tab, INCOMPLETE)
    assert last_message(tab)["content"].startswith(arrived)
    exchange(tab, "more")
    assert [message.get("incomplete") for message in stored(tab)[0]["messages"][1::2]] == [
        True,
        None,
    ]


@pytest.mark.slow
def test_a_double_click_sends_and_a_stop_before_any_text_is_marked(new_tab: NewTab) -> None:
    tab = new_tab()
    tab.fill("#text", "slowly")
    tab.dblclick("#send")
    wait_for(tab, f"{WRITING}?.length > 100")
    tab.click("#new-chat")
    ask(tab, "silent")
    wait_for(tab, "send.ariaLabel === 'Stop' && log.firstChild.message.content === 'silent'")
    tab.click("#send")
    wait_for(tab, INCOMPLETE)


@pytest.mark.slow
def test_a_question_that_was_too_long_is_not_sent_again(new_tab: NewTab) -> None:
    tab = new_tab()
    exchange(tab, "hello")
    ask(tab, "toolong")
    wait_for(tab, "document.querySelector('.trouble:not([hidden])')")
    exchange(tab, "echo")
    sent = json.loads(last_message(tab)["content"])["messages"]
    assert [message["content"] for message in sent] == ["hello", "you said: hello ", "echo"]


@pytest.mark.slow
def test_seven_answers_in_two_tabs_take_turns_without_an_alarm(new_tab: NewTab) -> None:
    tabs = new_tab(), new_tab()
    for number in range(7):
        tabs[number % 2].click("#new-chat")
        ask(tabs[number % 2], f"{number} ponder")
        until(lambda count=number + 1: len(titles(tabs[0])) == len(titles(tabs[1])) == count)
    first = tabs[0]
    wait_for(first, "document.querySelector('.trouble').textContent.includes('its turn')")
    first.evaluate("performance.clearResourceTimings()")
    polls = (
        "performance.getEntries().filter((one) => one.responseStatus && /status/.test(one.name))"
    )
    wait_for(first, f"{polls}.length > 3")
    assert not any(tab.is_visible("#origin-lost") or tab.is_visible("#verdict") for tab in tabs)
    tabs[1].close()
    wait_for(first, "document.querySelector('.reasoning p').textContent === '6'")


@pytest.mark.parametrize("sample", ["chats-2", "chats-3"])
def test_a_saved_chat_opens_whole_and_goes_on(new_tab: NewTab, sample: str) -> None:
    """In chats-3, a question was edited, and the tab died in the answer."""
    tab, saved = new_tab(), json.loads((SAMPLES / sample / "local-storage.json").read_text())
    tab.evaluate("(saved) => { Object.assign(localStorage, saved) }", saved)
    (before,) = stored(tab)
    if answer := saved.get(f"coeld.answer.{before['id']}"):
        before["messages"][-1] = json.loads(answer)["message"]
    tab.reload()
    exchange(tab, "more")
    (after,) = stored(tab)
    assert (after["messages"][:-2], after["title"]) == (before["messages"], before["title"])
