"""The page in a real browser, served by a real device."""

import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from coeld.agent.api.server.page import FILES
from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.page import (
    ANSWERED,
    PHONE,
    STRANGE_NAME,
    Browser,
    Page,
    ask,
    new_page,
    wait_for,
)
from tests.harness.situations import DEVICE_STATES, HOUSE, UNPLUGGED
from tests.harness.swarm_status import member, swarm
from tests.harness.verdicts import status_of

pytestmark = pytest.mark.swarm
BYTES_MAX = 150_000
(PORT,) = free_ports(1)


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    folder = tmp_path_factory.mktemp("page")
    install(folder / "store")
    one = Device(folder / "one", folder / "store", api={"tcp_port": PORT})
    with running(one):
        one.states = set()
        one.wait(lambda status: one.states.add(status["verdict"]["state"]) or serving(status))
        yield one


@pytest.fixture
def url(device: Device) -> str:
    return f"http://127.0.0.1:{PORT}/"


def test_all_files_are_small_and_served_with_a_strict_policy(url: str, device: Device) -> None:
    assert url in device.log
    assert sum(path.stat().st_size for path in FILES.values()) < BYTES_MAX
    served = {"": FILES["index.html"]} | {f"page/{name}": path for name, path in FILES.items()}
    for name, path in served.items():
        request = urllib.request.Request(url + name, headers={"Accept": "text/html,*/*"})
        with urllib.request.urlopen(request) as answer:
            assert answer.read() == path.read_bytes()
            assert "script-src 'self'" in answer.headers["Content-Security-Policy"]
            assert "frame-ancestors 'none'" in answer.headers["Content-Security-Policy"]
    text = "".join(path.read_text() for path in FILES.values())
    for banned in ("innerHTML", "<script>", "style=", " onclick", "//cdn", "@import"):
        assert banned not in text


def test_a_normal_start_never_looks_like_a_fault(device: Device) -> None:
    assert device.states <= {"starting", "ready"}


def test_prometheus_finds_its_figures(url: str) -> None:
    with urllib.request.urlopen(url + "metrics") as answer:
        assert answer.headers["Content-Type"].startswith("text/plain; version=0.0.4")
        lines = answer.read().decode().splitlines()
    assert 'coeld_device_alive{device="one"} 1.0' in lines
    assert "coeld_experts_served 24.0" in lines


def test_a_talk_with_markup_that_stays_text_and_a_history_that_outlives_the_page(
    url: str, page: Page
) -> None:
    page.goto(url)
    wait_for(page, "document.getElementById('model').value === 'tiny'")
    ask(
        page,
        "**bold** `x<y` <img src=x onerror=alert(1)> [no](javascript:alert(1)) https://example.org.",
    )
    wait_for(page, f"{ANSWERED} && !document.querySelector('.unparsed')")
    assert page.text_content(".reply strong") == "bold"
    assert page.text_content(".reply code") == "x<y"
    assert page.locator("#log img").count() == 0
    links = page.evaluate("[...document.querySelectorAll('#log a')].map((a) => a.href)")
    assert links == ["https://example.org/"]
    assert "<img src=x onerror=alert(1)>" in page.inner_text(".reply")

    ask(page, "echo")  # what the model was told
    wait_for(page, "document.querySelectorAll('.reply').length === 2 && " + ANSWERED)
    assert "you said: " in page.inner_text(".reply:last-child")

    page.goto(url)  # again
    wait_for(page, "document.querySelectorAll('#log article').length === 4")
    page.click("#new-chat")
    wait_for(page, "document.querySelectorAll('#log article').length === 0")
    page.click("#chat-list button")
    wait_for(page, "document.querySelectorAll('#log article').length === 4")
    assert page.complaints == []


def test_turns_that_the_device_has_dropped_are_not_sent_again(url: str, page: Page) -> None:
    page.goto(url)
    wait_for(page, "document.getElementById('model').value === 'tiny'")
    for count, text in enumerate(("first", "second", "third", "overflow", "echo"), 1):
        ask(page, text)
        wait_for(page, f"document.querySelectorAll('.reply').length === {count} && {ANSWERED}")
    shown = page.text_content(".reply:last-child")
    assert ("second" in shown, shown.count("third")) == (False, 2)
    assert "without the oldest 4 messages" in shown


def test_the_picture_shows_who_runs_what_who_is_gone_and_what_nobody_has(
    url: str, page: Page
) -> None:
    status = swarm(member(0), member(1, status="dead"), member(2, name="<b>me</b>")) | {
        "advice": []
    }
    near, _, me = (one["node"] for one in status["node"]["members"])
    status["node"]["owners"] = {
        me: [[layer, 0, 8] for layer in range(10)],
        near: [[layer, 0, 8] for layer in range(8, 20)] + [[20, 0, 3]],
    }
    status["node"]["routes"]["primary"] = {
        me: [[layer, 0, 8] for layer in range(10)],
        near: [[layer, 0, 8] for layer in range(10, 30)],
    }
    page.goto(url)
    wait_for(page, "document.querySelector('.layer')")
    shown = f"""(async () => {{
        const {{ facts }} = await import("/page/facts.js");
        const {{ draw }} = await import("/page/picture.js");
        const swarm = facts({json.dumps(status)});
        draw(swarm);
        const way = swarm.groups.map((group) => group[0]?.node ?? null);
        const texts = (of) => [...document.querySelectorAll(of)].map((one) => one.textContent);
        const nobody = document.querySelectorAll(".layer.nobody").length;
        return [way, swarm.spare, nobody, texts(".device .name"), texts(".is-away .figure")];
    }})()"""
    way, spare, nobody, names, dead = page.evaluate(shown)
    assert way == [me] * 10 + [near] * 11 + [None] * 9
    assert [at for at, node in enumerate(spare) if node == near] == [8, 9]
    assert (nobody, dead) == (9, ["away"])
    assert "<b>me</b>" in names


def test_an_answer_is_stopped_with_a_key_and_can_be_asked_again(url: str, page: Page) -> None:
    page.goto(url)
    ask(page, "forever")
    wait_for(page, "document.querySelector('.reply .text')?.textContent.length > 20")
    wait_for(page, "document.querySelector('.layer.lit')")  # the token's way
    page.keyboard.press("Escape")
    wait_for(page, "document.querySelector('.reply footer button')")
    assert page.evaluate("document.getElementById('send').getAttribute('aria-label')") == "Send"
    assert page.evaluate("document.querySelector('.reply .trouble').hidden")
    ask(page, "fail")
    wait_for(
        page,
        "document.querySelector('.reply:last-child .trouble').textContent === 'It broke half way.'",
    )
    assert "Ask again" in page.inner_text(".reply:last-child footer")


def test_an_answer_goes_on_while_another_chat_is_shown_and_ends_with_its_own(
    url: str, page: Page
) -> None:
    page.goto(url)
    ask(page, "forever")
    wait_for(page, "document.querySelector('.reply .text')?.textContent.length > 20")
    page.click("#new-chat")
    wait_for(page, "document.querySelectorAll('#log article').length === 0")
    page.click("#chat-list button")
    wait_for(page, "document.querySelector('.reply .text')")
    seen = page.evaluate("document.querySelector('.reply .text').textContent.length")
    wait_for(page, f"document.querySelector('.reply .text').textContent.length > {seen}")
    page.once("dialog", lambda dialog: dialog.accept())
    page.hover("#chat-list li")
    page.click("#chat-list .delete")
    wait_for(page, "document.getElementById('send').getAttribute('aria-label') === 'Send'")
    page.goto(url)
    wait_for(page, "document.getElementById('model').value === 'tiny'")
    assert page.locator("#chat-list li").count() == 0


def test_where_a_key_is_wanted_the_page_asks_for_it_once(
    url: str, device: Device, page: Page
) -> None:
    url = url.replace("127.0.0.1", STRANGE_NAME)
    _, made = device.request("POST", "/keys", {"add": "phone"})
    page.goto(url)
    wait_for(page, "document.getElementById('key-dialog').open")
    text = page.inner_text("#key-dialog")
    assert (text.count("coeld key add"), "`" in text) == (1, False)
    page.keyboard.insert_text(made["key"])
    page.keyboard.press("Enter")
    wait_for(page, "document.getElementById('model').value === 'tiny'")
    page.goto(url)
    wait_for(page, "document.getElementById('model').value === 'tiny'")
    ask(page, "hello")
    wait_for(page, ANSWERED)
    assert not page.evaluate("document.getElementById('key-dialog').open")


def test_a_swarm_without_a_model_says_what_to_do(tmp_path: Path, browser: Browser) -> None:
    (port,) = free_ports(1)
    one = Device(tmp_path / "one", tmp_path / "empty", api={"tcp_port": port})
    with running(one), new_page(browser, **PHONE) as page:
        one.wait(lambda status: bool(status["engine"]["trouble"]))
        page.goto(f"http://127.0.0.1:{port}/")
        wait_for(page, "document.querySelector('#verdict .command code')")
        verdict = one.request("GET", "/status")[1]["verdict"]
        assert page.text_content("#verdict strong") == verdict["summary"]
        assert page.text_content("#verdict .command code") == verdict["command"]
        assert verdict["command"].endswith(f"--store {tmp_path}/empty")
        assert not page.evaluate("document.getElementById('swarm').checkVisibility()")
        assert page.evaluate("document.documentElement.scrollWidth") == 390


def test_an_answer_that_was_cut_off_says_so(url: str, page: Page) -> None:
    page.goto(url)
    ask(page, "full")
    wait_for(page, "document.querySelector('.reply footer')?.innerText.includes('cut off')")


def test_an_answer_shows_its_traffic_and_a_device_its_resident_memory(url: str, page: Page) -> None:
    wire = {"total_bytes": 25_700_000, "kv_copy_bytes": 17_600_000}
    usage = {"completion_tokens": 1, "x_coeld": {"wire": wire, "dropped_messages": 0}}
    chunk = json.dumps({"choices": [{"delta": {"content": "Yes"}}], "usage": usage})
    stream = f"data: {chunk}\n\ndata: [DONE]\n\n"
    page.route("**/chat/completions", lambda route: route.fulfill(body=stream))
    page.goto(url)
    ask(page, "Hello")
    wait_for(page, ANSWERED)
    assert "25.7 MB between devices (17.6 MB of KV copies)" in page.text_content(".reply footer")
    wait_for(page, "/[1-9]\\d+ MB resident/.test(document.getElementById('devices').textContent)")


def test_a_group_shows_every_share_and_memory_counts_all_open_models(url: str, page: Page) -> None:
    status = swarm(member(0), member(1), member(2))
    large, standby, me = (one["node"] for one in status["node"]["members"])
    primary = {
        large: [[layer, 0, 6] for layer in range(30)],
        me: [[layer, 6, 2] for layer in range(30)],
    }
    status["node"]["routes"]["primary"] = primary
    status["node"]["owners"] = primary | {standby: [[0, 0, 8], [1, 0, 8]]}
    page.goto(url)
    shown = f"""(async () => {{
        const {{ facts }} = await import("/page/facts.js");
        const {{ draw }} = await import("/page/picture.js");
        const {{ showVerdict }} = await import("/page/swarm.js");
        const status = {json.dumps(status)}, swarm = facts(status, [status]);
        draw(swarm);
        showVerdict({{ state: "starting", summary: "Loading.", progress: 0.4, remaining_s: 300 }});
        const all = (of) => [...document.querySelectorAll(of)];
        return [
            all("[data-layer='0']").map((band) => band.style.getPropertyValue("--width")),
            all(".spoke").map((spoke) => spoke.dataset.node),
            swarm.devices.map((one) => [one.standby, one.heldBytes]),
            document.getElementById("verdict").textContent,
        ];
    }})()"""
    bands, lines, devices, verdict = page.evaluate(shown)
    assert (bands, lines) == (["13.5px", "4.5px"], [large, me])
    assert devices == [[[], 340], [[], 340], [[0, 1], 340]]
    assert verdict == "Loading.40 %, about 5 min left"

    drawn = """(async () => {
        const { draw } = await import("/page/log.js"), log = document.createElement("div");
        const prompt = { total: 9900, processed: 2475, time_ms: 15000, remaining_ms: 45000 };
        draw(log, { messages: [{ role: "assistant", content: "", prompt }] }, true, {});
        return log.querySelector("footer").textContent;
    })()"""
    assert (
        page.evaluate(drawn) == "Reading the prompt: 25 % (2,475 of 9,900 tokens), about 45 s left"
    )


def test_every_member_that_answers_alone_has_the_whole_share(url: str, page: Page) -> None:
    status = swarm(member(0), member(1), member(2))
    *others, me = (one["node"] for one in status["node"]["members"])
    whole = [[layer, 0, 8] for layer in range(30)]
    status["node"]["routes"] |= {"primary": {me: whole}, "answering_alone": others}
    status["node"]["owners"] = dict.fromkeys([*others, me], whole)
    page.goto(url)
    shown = f"""(async () => {{
        const {{ facts }} = await import("/page/facts.js");
        const {{ draw }} = await import("/page/picture.js");
        const status = {json.dumps(status)};
        draw(facts(status, [status]));
        return [...document.querySelectorAll("text.figure")].map((figure) => figure.textContent);
    }})()"""
    assert page.evaluate(shown) == ["100%"] * 3


def test_the_ring_shows_the_measured_speed_during_an_answer(
    url: str, device: Device, page: Page
) -> None:
    status = device.status()
    status["engine"]["token"] = {"measured_us": 115_000}
    status["requests"] = [{"state": "decode", "generated_tokens": 3}]
    page.route("**/status*", lambda route: route.fulfill(json=status))
    page.goto(url)
    wait_for(page, "document.getElementById('summary').textContent.includes('8.7 tok/s')")
    assert page.text_content("#speed") == "8.7"


@pytest.mark.slow
def test_the_list_of_devices_has_the_states_of_coeld_status(url: str, page: Page) -> None:
    status: dict[str, object] = {}
    page.route("**/status*", lambda route: route.fulfill(json=status))
    for state, changes in DEVICE_STATES.items():
        status |= status_of(changes).to_json()
        page.goto(url)
        title = page.text_content("#devices .title:has(strong:text('attic')) small")
        assert title.split(" · ")[0] == state
    assert page.complaints == []


def test_a_phone_shows_the_devices_beside_the_ring_and_a_short_banner(
    url: str, browser: Browser
) -> None:
    status = status_of(UNPLUGGED | {"fallbacks": [HOUSE]}).to_json()
    with new_page(browser, **PHONE) as page:
        page.route("**/status*", lambda route: route.fulfill(json=status))
        page.goto(url)
        page.click("#show-swarm")
        panel = page.locator("#swarm").bounding_box()
        last = page.locator("#devices .is-away").bounding_box()
        assert last["y"] + last["height"] <= panel["y"] + panel["height"]
        assert page.locator("#verdict").bounding_box()["height"] < PHONE["viewport"]["height"] / 8
        page.click("#verdict summary")
        assert "wake kitchen" in page.inner_text("#verdict")
        assert page.evaluate("document.documentElement.scrollWidth") == 390


def test_a_system_prompt_a_text_file_and_an_edit_reach_the_model_and_are_saved(
    url: str, page: Page
) -> None:
    def sent() -> list[tuple[str, str]]:
        saved = "JSON.parse(Object.values(localStorage)[0]).messages.at(-1).content"
        return [(m["role"], m["content"]) for m in json.loads(page.evaluate(saved))["messages"]]

    page.goto(url)
    page.click("#system summary")
    page.fill("#system-text", "Be brief.")
    page.evaluate("""{
        const data = new DataTransfer();
        data.items.add(new File(["<b>Grüße</b>"], "a.txt"));
        data.items.add(new File([new Uint8Array([1, 0, 2])], "b.bin"));
        data.items.add(new File(["x".repeat(500001)], "c.txt"));
        dispatchEvent(new DragEvent("drop", { dataTransfer: data }));
    }""")
    wait_for(page, "document.querySelectorAll('#attached [role=alert]').length === 2")
    ask(page, "first")
    wait_for(page, ANSWERED)
    ask(page, "second")
    wait_for(page, "document.querySelectorAll('.reply').length === 2 && " + ANSWERED)

    page.goto(url)
    page.click(".question .edit")
    page.evaluate("document.querySelector('.question textarea').value = 'changed echo'")
    page.click(".question .resend")
    wait_for(page, "document.querySelectorAll('#log article').length === 2 && " + ANSWERED)
    quoted = "--- File: a.txt ---\n<b>Grüße</b>\n--- End of a.txt ---"
    assert sent() == [("system", "Be brief."), ("user", f"{quoted}\n\nchanged echo")]
    assert page.text_content(".question p") == "changed echo"
    assert page.text_content(".question pre") == "<b>Grüße</b>"
    assert page.complaints == []


@pytest.mark.slow
def test_an_owner_gets_a_phone_in_and_invites_a_device(tmp_path: Path, page: Page) -> None:
    """The first invitation restarts the agent with a swarm key, so this has a device of its own."""
    (port,) = free_ports(1)
    url = f"http://{STRANGE_NAME}:{port}/"
    one = Device(tmp_path / "one", tmp_path / "empty", api={"tcp_port": port})
    with running(one):
        one.wait(lambda _: True)
        owner = one.request("POST", "/keys", {"add": "me", "owner": True})[1]["key"]
        page.goto(f"{url}#key={owner}")
        page.evaluate("navigator.clipboard = { writeText: (text) => { window.copied = text } }")
        page.click("#show-adding")
        page.click("#pair button")
        wait_for(page, "document.querySelector('.qr')")
        page.click("#adding-result button")
        link = page.evaluate("copied")
        assert link.startswith(f"{url}#key=coeld-")

        page.evaluate("localStorage.setItem('coeld.key', 'revoked')")
        page.goto("about:blank")
        page.goto(link)
        wait_for(page, "document.querySelector('#devices li')")
        assert page.evaluate("location.href") == url
        page.click("#show-adding")
        page.click("#invite")
        wait_for(page, "document.querySelector('#adding-result [role=alert]')")
        assert "--owner" in page.text_content("#adding-result code")
        page.click("#adding-result button")
        page.keyboard.insert_text(owner)
        page.keyboard.press("Enter")
        wait_for(page, "document.querySelector('#adding-result .command')")
        assert page.text_content("#adding-result code").startswith("coeld join ")
        one.wait(lambda status: status["network"]["encrypted"])
