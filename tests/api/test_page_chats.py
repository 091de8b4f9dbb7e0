"""The page's Markdown, settings and saved chats, in a real browser."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from lab.waiting import until
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.browser import Browser
from tests.harness.page import ANSWERED, ask, click, fill, last_message, text_of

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
def test_a_growing_answer_is_parsed_in_linear_time(url: str, browser: Browser) -> None:
    browser.open(url)
    for line, times_max in ("- one long list\n", 18), ("One of many paragraphs.\n\n", 2):
        text = line * 400
        sent = browser.run(f"({RENDER})({text!r}, 100).then((place) => place.sentChars)")
        assert len(text) < sent < times_max * len(text)


@pytest.mark.parametrize("step", [40, pytest.param(1, marks=pytest.mark.slow)])
def test_markdown_that_grows_ends_up_like_markdown_at_once(
    url: str, browser: Browser, step: int
) -> None:
    browser.open(url)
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
    assert browser.run(shown) == [True, HTML]


FORMULAS = r"""It costs $5 or $6, and `$x$` is code. Invalid: $\left( x$.
Valid: $a_1 < b_1$, \(\pi\).
$$
\frac{1}{2}
- \href{javascript:alert(1)}{x} \text{<img src=x>} \style{position:fixed}{y} \hspace{999em}
$$"""


def test_formulas_become_mathml_without_links_styles_or_markup(url: str, browser: Browser) -> None:
    browser.open(url)
    browser.run(f"({RENDER})({json.dumps(FORMULAS)}, 1000).then(() => true)")
    browser.until("document.querySelectorAll('#ideas math').length === 3")
    shown = text_of(browser, "#ideas")
    assert r"It costs $5 or $6, and $x$ is code. Invalid: $\left( x$." in shown
    assert "Valid: a1<b1, π." in shown
    assert "<img" in shown
    assert text_of(browser, "#ideas math[display=block] mfrac") == "12"
    assert not browser.run(
        "document.querySelector('#ideas :is(img, li, [href], [style], [width])')"
    )
    assert browser.complaints == []


def test_settings_reach_the_model_and_a_failed_retry_keeps_the_answer(
    url: str, browser: Browser
) -> None:
    browser.open(url)
    browser.until("!document.getElementById('reasoning').hidden")
    assert browser.run("document.activeElement.id") == "text"
    for ident, value in ("temperature", "3"), ("kl-budget", "0.03"), ("reasoning", "off"):
        fill(browser, ident, value)
    ask(browser, "echo")
    assert browser.run("document.activeElement.id") == "temperature"
    fill(browser, "temperature", "0")
    fill(browser, "reasoning-budget", "64")
    click(browser, "#send")
    browser.until(ANSWERED)
    answer = last_message(browser)["content"]
    sent = {"temperature": 0, "kl_budget": 0.03, "effort": "none", "reasoning_budget_tokens": 64}
    assert sent.items() <= json.loads(answer).items()

    no_parser = "{ const f = fetch; fetch = (u, o) => f(u.replace('/markdown', '/none'), o) }"
    browser.command("Page.addScriptToEvaluateOnNewDocument", source=no_parser)
    browser.open(url)
    browser.until(f"{ANSWERED} && !document.getElementById('reasoning').hidden")
    assert text_of(browser, ".reply .text") == answer
    assert (
        text_of(browser, "#system-preview")
        == "temperature 0 · kl_budget 0.03 · reasoning_budget_tokens 64"
    )

    for question, kept_in in ("toolong", ".text"), ("fail", ".previous p"):
        browser.run(f"document.querySelector('.question').message.content = {question!r}")
        browser.run("document.querySelector('.reply').classList.add('old')")
        click(browser, ".reply footer button:last-of-type")
        browser.until("document.querySelector('.reply:not(.old, .busy) .trouble:not([hidden])')")
        assert text_of(browser, f".reply {kept_in}") == answer
        assert browser.run("document.activeElement.id") == "text"

    fill(browser, "model", "without-switch")
    browser.until("document.getElementById('reasoning').hidden")


def imported(browser: Browser, text: str) -> str:
    """Returns the page's report."""
    browser.run(f"""{{
        const data = new DataTransfer(), input = document.getElementById("import-file");
        document.getElementById("chats-note").textContent = "";
        data.items.add(new File([{json.dumps(text)}], "a.json"));
        input.files = data.files;
        input.dispatchEvent(new Event("change"));
    }}""")
    browser.until("document.getElementById('chats-note').textContent")
    return text_of(browser, "#chats-note")


def archive(*chats: object) -> str:
    return json.dumps({"format": "coeld-chats", "version": 1, "chats": chats})


def titles(browser: Browser) -> list[str]:
    return browser.run(
        "[...document.querySelectorAll('nav li')].map((li) => li.firstChild.textContent)"
    )


def test_chats_are_searched_renamed_exported_and_imported(
    url: str, browser: Browser, tmp_path: Path
) -> None:
    """The sample chats-2 was saved by commit cb53671a."""
    browser.open(url)
    for sample in "state-1", "chats-2":
        saved = (SAMPLES / sample / "local-storage.json").read_text()
        browser.run(f"Object.assign(localStorage, {saved}), 0")
    browser.open(url)
    browser.until(ANSWERED)
    assert text_of(browser, "#system-preview") == "Be brief."
    for query in "SAID grüße", "grusse":
        fill(browser, "search", query)
        assert titles(browser) == ["Grüße, **world**"]
    browser.run("prompt = () => '<b>Greeting</b>'")
    click(browser, ".rename")

    browser.command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    click(browser, "#export")
    until(lambda: any(tmp_path.glob("*.json")))
    exported = next(tmp_path.glob("*.json")).read_text()
    browser.run("localStorage.clear()")
    browser.open(url)
    remote_image = exported.replace("data:image/", "https://example.org/")
    for damaged in exported[:-9], exported.replace('"content"', '"x"'), remote_image, "[]":
        assert imported(browser, damaged).endswith("Nothing was imported.")
    assert imported(browser, exported) == "Imported 2 of 2 chats."
    assert imported(browser, exported) == "Imported 0 of 2 chats. Already here: 2."
    assert titles(browser) == ["Read this", "<b>Greeting</b>"]
    assert browser.run(SAVED) == json.loads(exported)["chats"]

    browser.run("prompt = () => 'Renamed'")
    click(browser, ".rename")
    assert imported(browser, exported) == "Imported 0 of 2 chats. Already here: 2."
    first = json.loads(exported)["chats"][0]
    for ending, count in ("continued elsewhere", 2), ("diverged", 3):
        messages = [*first["messages"], {"role": "user", "content": ending}]
        assert imported(browser, archive(first | {"messages": messages})).startswith("Imported 1")
        assert len(titles(browser)) == count
        assert messages in [one["messages"] for one in browser.run(SAVED)]
    assert imported(browser, exported) == "Imported 0 of 2 chats. Already here: 2."
    assert browser.complaints == []


def test_a_long_chat_formats_only_the_answers_near_the_screen(url: str, browser: Browser) -> None:
    turn = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": "**Because.**"}]
    messages = [turn[0], {"role": "assistant", "content": "word " * 20_100}, *turn * 100]
    browser.open(url)
    imported(browser, archive({"title": "Long", "at": 1, "messages": messages}))
    click(browser, "nav li button")
    browser.until("document.querySelector('.reply:last-child strong')")
    assert browser.run("document.querySelectorAll('.reply strong').length") < 30
    browser.run("log.scrollTop = 0")
    browser.until("document.querySelector('.reply small').textContent.includes('too long')")
    browser.run("log.children[3].scrollIntoView()")
    browser.until("log.children[3].querySelector('strong')")
    assert not browser.run("log.children[101].querySelector('strong')")


@pytest.mark.slow
def test_a_full_browser_says_so_and_keeps_its_chats(url: str, browser: Browser) -> None:
    messages = [{"role": "user", "content": "x" * 2_000_000}]
    chats = [{"title": "Large", "at": at, "messages": messages} for at in range(3)]
    browser.open(url)
    report = imported(browser, archive(*chats))
    assert report.startswith("Imported 2 of 3 chats. This browser has no room")
    assert len(titles(browser)) == 2


@pytest.mark.slow
def test_sending_scrolls_to_the_answer(url: str, browser: Browser) -> None:
    browser.open(url)
    ask(browser, "line\n" * 100)
    browser.until(ANSWERED)
    browser.run("log.scrollTop = 0")
    ask(browser, "more")
    browser.until(f"log.children.length === 4 && {ANSWERED}")
    assert browser.run("log.scrollHeight - log.scrollTop - log.clientHeight") < 2
