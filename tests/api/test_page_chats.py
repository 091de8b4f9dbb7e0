"""The page's Markdown, settings and saved chats, in a real browser."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.page import (
    ANSWERED,
    Page,
    ask,
    fill,
    last_message,
    titles,
    wait_for,
)

pytestmark = pytest.mark.swarm
SAMPLES = Path(__file__).parents[1] / "samples"
SAVED = "import('/page/chats.js').then(({ all }) => all())"


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, (port,) = tmp_path_factory.mktemp("chats"), free_ports(1)
    install(folder / "store", template="<think>{{ enable_thinking }}")
    install(folder / "store", "without-switch", template="<think>")
    one = Device(folder / "one", folder / "store", api={"tcp_port": port}, model={"name": "tiny"})
    with running(one):
        one.wait(serving)
        yield f"http://127.0.0.1:{port}/"


MARKDOWN = """\
Here are two things:
1. First, with `code`
   - an *inner* one
   ```sh
   # not a heading
   ls | wc
   ```

2. Second

> quoted **text**

# Title #
a_b_c and 2 * 3 * 4 stay; ~~this~~ goes, **unclosed

| a | b |
|---|---|
| 1 | [x](https://x.example/?a=1&b=2) |

- [x] done
***
```python
print("<b>")"""
HTML = (
    "<p>Here are two things:</p><ol><li><p>First, with <code>code</code></p><ul><li><p>an "
    "<em>inner</em> one</p></li></ul><pre># not a heading\nls | wc</pre></li><li><p>Second</p>"
    "</li></ol><blockquote><p>quoted <strong>text</strong></p></blockquote><h3>Title</h3>"
    "<p>a_b_c and 2 * 3 * 4 stay; <del>this</del> goes, **unclosed</p><table><thead><tr><th>a</th>"
    '<th>b</th></tr></thead><tbody><tr><td>1</td><td><a href="https://x.example/?a=1&amp;b=2">x</a>'
    '</td></tr></tbody></table><ul><li><p>☑ done</p></li></ul><hr><pre>print("&lt;b&gt;")</pre>'
)


RENDER = """async (text, step) => {
    const { MarkdownView } = await import("/page/markdown.js");
    const place = document.getElementById("ideas").appendChild(document.createElement("div"));
    const { fetch, setTimeout } = window, pause = () => new Promise((done) => setTimeout(done));
    const view = new MarkdownView(place, () => {});
    let parsed = null, resume = null;
    place.sentChars = 0;
    window.fetch = (url, options) => {
        if (!url.endsWith("/markdown")) return fetch(url, options);
        place.sentChars += JSON.parse(options.body).text.length;
        parsed = new Promise((done) => { resume = done });
        return fetch(url, options);
    };
    window.setTimeout = (then, ms) => (ms === 500 ? resume(then()) : setTimeout(then, ms));
    for (let end = step; end < text.length + 2 * step; end += step) {
        view.show(text.slice(0, end), true);
        await pause();
        await parsed;
    }
    Object.assign(window, { fetch, setTimeout });
    return place;
}"""
"""Shows a text that grows by `step` characters, without the view's pauses or its final pass."""


@pytest.mark.slow
def test_a_growing_answer_is_parsed_in_linear_time(url: str, page: Page) -> None:
    page.goto(url)
    for line, times_max in ("- one long list\n", 18), ("One of many paragraphs.\n\n", 2):
        text = line * 400
        sent = page.evaluate(f"({RENDER})({text!r}, 100).then((place) => place.sentChars)")
        assert len(text) < sent < times_max * len(text)


@pytest.mark.parametrize("step", [40, pytest.param(1, marks=pytest.mark.slow)])
def test_markdown_that_grows_ends_up_like_markdown_at_once(url: str, page: Page, step: int) -> None:
    page.goto(url)
    shown = f"""(async () => {{
        const render = {RENDER}, text = {json.dumps(MARKDOWN)};
        const grown = await render(text, {step}), whole = await render(text, text.length);
        const same = grown.innerHTML === whole.innerHTML || grown.innerHTML;
        whole.querySelectorAll(".code").forEach((code) => {{
            const plain = document.createElement("pre");
            plain.textContent = code.querySelector("pre").textContent;
            code.replaceWith(plain);
        }});
        whole.querySelectorAll(".wide").forEach((wide) => wide.replaceWith(wide.firstChild));
        for (const link of whole.querySelectorAll("a")) {{
            link.removeAttribute("rel");
            link.removeAttribute("target");
        }}
        return [same, whole.innerHTML];
    }})()"""
    assert page.evaluate(shown) == [True, HTML]


FORMULAS = r"""It costs $5 or $6, and `$x$` is code. Invalid: $\left( x$.
Valid: $a_1 < b_1$, \(\pi\).
$$
\frac{1}{2}
- \href{javascript:alert(1)}{x} \text{<img src=x>} \style{position:fixed}{y} \hspace{999em}
$$"""


def test_formulas_become_mathml_without_links_styles_or_markup(url: str, page: Page) -> None:
    page.goto(url)
    page.evaluate(f"({RENDER})({json.dumps(FORMULAS)}, 1000).then(() => true)")
    wait_for(page, "document.querySelectorAll('#ideas math').length === 3")
    shown = page.text_content("#ideas")
    assert r"It costs $5 or $6, and $x$ is code. Invalid: $\left( x$." in shown
    assert "Valid: a1<b1, π." in shown
    assert "<img" in shown
    assert page.text_content("#ideas math[display=block] mfrac") == "12"
    assert not page.evaluate(
        "document.querySelector('#ideas :is(img, li, [href], [style], [width])')"
    )
    assert page.complaints == []


def test_settings_reach_the_model_and_a_failed_retry_keeps_the_answer(url: str, page: Page) -> None:
    page.goto(url)
    wait_for(page, "!document.getElementById('reasoning').hidden")
    assert page.evaluate("document.activeElement.id") == "text"
    for ident, value in ("temperature", "3"), ("kl-budget", "0.03"), ("reasoning", "off"):
        fill(page, ident, value)
    ask(page, "echo")
    assert page.evaluate("document.activeElement.id") == "temperature"
    fill(page, "temperature", "0")
    fill(page, "reasoning-budget", "64")
    page.click("#send")
    wait_for(page, ANSWERED)
    answer = last_message(page)["content"]
    sent = {"temperature": 0, "kl_budget": 0.03, "effort": "none", "reasoning_budget_tokens": 64}
    assert sent.items() <= json.loads(answer).items()

    no_parser = "{ const f = fetch; fetch = (u, o) => f(u.replace('/markdown', '/none'), o) }"
    page.add_init_script(no_parser)
    page.goto(url)
    wait_for(page, f"{ANSWERED} && !document.getElementById('reasoning').hidden")
    assert page.text_content(".reply .text") == answer
    assert (
        page.text_content("#system-preview")
        == "temperature 0 · prompt pruning 0.03 · reasoning budget 64"
    )

    for question, kept_in in ("toolong", ".text"), ("fail", ".previous p"):
        page.evaluate(f"document.querySelector('.question').message.content = {question!r}")
        page.evaluate("document.querySelector('.reply').classList.add('old')")
        page.click(".reply footer button:last-of-type")
        wait_for(page, "document.querySelector('.reply:not(.old, .busy) .trouble:not([hidden])')")
        assert page.text_content(f".reply {kept_in}") == answer
        assert page.evaluate("document.activeElement.id") == "text"

    fill(page, "model", "without-switch")
    wait_for(page, "document.getElementById('reasoning').hidden")


def imported(page: Page, text: str) -> str:
    """Returns the page's report."""
    page.evaluate("document.getElementById('chats-note').textContent = ''")
    file = {"name": "a.json", "mimeType": "application/json", "buffer": text.encode()}
    page.set_input_files("#import-file", file)
    wait_for(page, "document.getElementById('chats-note').textContent")
    return page.text_content("#chats-note")


def archive(*chats: object) -> str:
    return json.dumps({"format": "coeld-chats", "version": 1, "chats": chats})


def test_chats_are_searched_renamed_exported_and_imported(url: str, page: Page) -> None:
    """The sample chats-2 was saved by commit cb53671a."""
    page.goto(url)
    for sample in "state-1", "chats-2":
        saved = (SAMPLES / sample / "local-storage.json").read_text()
        page.evaluate(f"Object.assign(localStorage, {saved}), 0")
    page.goto(url)
    wait_for(page, ANSWERED)
    assert page.text_content("#system-preview") == "Be brief."
    for query in "SAID grüße", "grusse":
        fill(page, "search", query)
        assert titles(page) == ["Grüße, **world**"]
    page.once("dialog", lambda dialog: dialog.accept("<b>Greeting</b>"))
    page.hover("nav li")
    page.click(".rename")

    with page.expect_download() as download:
        page.click("#export")
    exported = download.value.path().read_text()
    page.evaluate("localStorage.clear()")
    page.goto(url)
    remote_image = exported.replace("data:image/", "https://example.org/")
    for damaged in exported[:-9], exported.replace('"content"', '"x"'), remote_image, "[]":
        assert imported(page, damaged).endswith("Nothing was imported.")
    assert imported(page, exported) == "Imported 2 of 2 chats."
    assert imported(page, exported) == "Imported 0 of 2 chats. Already here: 2."
    assert titles(page) == ["Read this", "<b>Greeting</b>"]
    assert page.evaluate(SAVED) == json.loads(exported)["chats"]

    page.once("dialog", lambda dialog: dialog.accept("Renamed"))
    page.hover("nav li")
    page.click(".rename")
    assert imported(page, exported) == "Imported 0 of 2 chats. Already here: 2."
    first = json.loads(exported)["chats"][0]
    for ending, count in ("continued elsewhere", 2), ("diverged", 3):
        messages = [*first["messages"], {"role": "user", "content": ending}]
        assert imported(page, archive(first | {"messages": messages})).startswith("Imported 1")
        assert len(titles(page)) == count
        assert messages in [one["messages"] for one in page.evaluate(SAVED)]
    assert imported(page, exported) == "Imported 0 of 2 chats. Already here: 2."
    assert page.complaints == []


def test_a_long_chat_formats_only_the_answers_near_the_screen(url: str, page: Page) -> None:
    turn = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": "**Because.**"}]
    messages = [turn[0], {"role": "assistant", "content": "word " * 20_100}, *turn * 100]
    page.goto(url)
    imported(page, archive({"title": "Long", "at": 1, "messages": messages}))
    page.click("nav li button")
    wait_for(page, "document.querySelector('.reply:last-child strong')")
    assert page.locator(".reply strong").count() < 30
    page.evaluate("log.scrollTop = 0")
    wait_for(page, "document.querySelector('.reply small').textContent.includes('too long')")
    page.evaluate("log.children[3].scrollIntoView()")
    wait_for(page, "log.children[3].querySelector('strong')")
    assert not page.evaluate("log.children[101].querySelector('strong')")


@pytest.mark.slow
def test_a_full_browser_says_so_and_keeps_its_chats(url: str, page: Page) -> None:
    messages = [{"role": "user", "content": "x" * 2_000_000}]
    chats = [{"title": "Large", "at": at, "messages": messages} for at in range(3)]
    page.goto(url)
    report = imported(page, archive(*chats))
    assert report.startswith("Imported 2 of 3 chats. This browser has no room")
    assert len(titles(page)) == 2


@pytest.mark.slow
def test_sending_scrolls_to_the_answer(url: str, page: Page) -> None:
    page.goto(url)
    ask(page, "line\n" * 100)
    wait_for(page, ANSWERED)
    page.evaluate("log.scrollTop = 0")
    ask(page, "more")
    wait_for(page, f"log.children.length === 4 && {ANSWERED}")
    assert page.evaluate("log.scrollHeight - log.scrollTop - log.clientHeight") < 2
