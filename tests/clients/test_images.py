"""Images through a real daemon: the official clients, `coeld ask` and the page.

The tiny model's answers mean nothing, but their likelihood depends on every pixel.
"""

import base64
import json
import textwrap
from collections.abc import Iterator

import anthropic
import ollama
import openai
import pytest

from coeld.store.shape import tensor_bytes
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.images import IMAGES_MAX
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.driver import free_ports
from lab.models.tiny_vision import IMAGES, image_file, write_seeing
from tests.harness.page import (
    ANSWERED,
    FOUND,
    chromium,
    new_page,
    wait_for,
)

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
FIRST, SECOND = (base64.b64encode(data).decode() for data in IMAGES)
HEIC = base64.b64encode(b"\0\0\0\x18ftypheic" + bytes(99)).decode()
QUESTION = {"type": "text", "text": "What?"}
GREEDY = {"model": "seeing", "temperature": 0}


@pytest.fixture(scope="module")
def device(tmp_path_factory) -> Iterator[Daemon]:
    folder = tmp_path_factory.mktemp("images")
    for name in ("seeing", "blind"):
        source = write_seeing(folder / name, "idefics3", encoder=name == "seeing")
        config = json.loads((source / "config.json").read_text())
        config["text_config"]["max_position_embeddings"] = 2048
        (source / "config.json").write_text(json.dumps(config))
        words = ["model", "add", str(source), "--bits", "32", "--trunk-bits", "32"]
        assert (
            main([*words, *["--slices", "2"] * (name == "blind"), "--store", f"{folder}/store"])
            == 0
        )
    (port,) = free_ports(1)
    settings = {
        "api": {"tcp_port": port},
        "memory": {"budget_mb": 100},
        "model": {"name": "seeing"},
    }
    one = Daemon(folder / "one", folder / "store", **settings)
    one.url = f"http://127.0.0.1:{port}"
    with running(one):
        one.wait(serving, within_s=180)
        yield one


@pytest.fixture(scope="module")
def client(device) -> Iterator[openai.OpenAI]:
    with openai.OpenAI(base_url=f"{device.url}/v1", api_key="none", max_retries=0) as made:
        yield made


def image(data: str, url: str = "data:image/png;base64,") -> dict:
    return {"type": "image_url", "image_url": {"url": url + data}}


def user(*content) -> dict:
    return {"role": "user", "content": [*content]}


def chat(client, *messages, **fields):
    return client.chat.completions.create(messages=messages, max_tokens=6, **GREEDY | fields)


def likelihood(client, *messages) -> float:
    return chat(client, *messages, logprobs=True).choices[0].logprobs.content[0].logprob


def test_all_four_protocols_and_the_terminal_show_the_model_the_same(
    device, client, tmp_path, capsys
) -> None:
    answer = chat(client, user(image(FIRST), QUESTION))
    expected = answer.choices[0].message.content, answer.usage.prompt_tokens
    assert answer.usage.prompt_tokens > chat(client, user(QUESTION)).usage.prompt_tokens + 28

    parts = {"type": "input_image", "image_url": f"data:image/png;base64,{FIRST}"}, QUESTION
    found = client.responses.create(input=[user(*parts)], max_output_tokens=6, **GREEDY)
    assert (found.output_text, found.usage.input_tokens) == expected

    source = {"type": "base64", "media_type": "image/png", "data": FIRST}
    asked = {"model": "seeing", "messages": [user({"type": "image", "source": source}, QUESTION)]}
    with anthropic.Anthropic(base_url=device.url, api_key="none") as claude:
        said = claude.messages.create(max_tokens=6, extra_body=GREEDY, **asked).content[0].text
        assert (said, claude.messages.count_tokens(**asked).input_tokens) == expected

    with ollama.Client(device.url) as llama:
        options, turn = {"temperature": 0, "num_predict": 6}, {"role": "user", "content": "What?"}
        found = llama.chat("seeing", [turn | {"images": [IMAGES[0]]}], options=options)
        assert (found.message.content, found.prompt_eval_count) == expected
        found = llama.generate("seeing", "What?", images=[IMAGES[0]], options=options)
        assert (found.response, found.prompt_eval_count) == expected
        assert 3 not in found.context, "the image's placeholder"
        later = {"model": "seeing", "prompt": "And?", "context": found.context, "stream": False}
        reply = device.request("POST", "/api/generate", later | {"options": options})[-1]
        assert reply["x_coeld"]["omitted_attachments"] == 1
        assert ["vision" in llama.show(name).capabilities for name in ("seeing", "blind")] == [1, 0]
    inputs = {one.id: one.architecture["input_modalities"] for one in client.models.list()}
    assert inputs == {"seeing": ["text", "image"], "blind": ["text"]}

    (file := tmp_path / "photo").write_bytes(IMAGES[0])
    words = ["--socket", str(device.socket), "--max-tokens", "6", "--temperature", "0"]
    assert main(["ask", "What?", "--image", str(file), *words]) == 0
    assert capsys.readouterr().out == f"{expected[0]}\n"


def test_the_next_turn_reuses_an_image_and_another_image_does_not(client) -> None:
    question = user(image(SECOND), QUESTION)
    first = chat(client, question).usage.prompt_tokens
    later = chat(client, question, {"role": "assistant", "content": "A cat."}, user(QUESTION))
    assert later.usage.prompt_tokens_details.cached_tokens >= first
    other = base64.b64encode(image_file(61, 130, seed=2)).decode()
    assert chat(client, user(image(other), QUESTION)).usage.prompt_tokens_details.cached_tokens < 9


def test_line_breaks_a_wrong_type_and_a_large_body_change_nothing(device, client) -> None:
    expected = likelihood(client, user(image(FIRST), QUESTION))
    wrapped = image("\r\n".join(textwrap.wrap(FIRST, 76)), "data:image/jpeg;base64,")
    padded = image(base64.b64encode(IMAGES[0] + bytes(20 << 20)).decode())
    assert {likelihood(client, user(each, QUESTION)) for each in (wrapped, padded)} == {expected}
    text = {"messages": [{"role": "user", "content": "a" * (9 << 20)}]}
    assert device.request("POST", "/v1/chat/completions", text)[0] == 413


def test_the_encoder_closes_when_it_is_idle(device, client) -> None:
    chat(client, user(image(base64.b64encode(image_file(50, 50, 9)).decode()), QUESTION))
    manifest = Store(device.folder.parent / "store").manifest("seeing")
    head_bytes = manifest.trunk_bytes - sum(map(tensor_bytes, manifest.trunk))
    device.wait(lambda status: status["engine"]["stats"]["mapped_bytes"] == head_bytes)


def test_a_tools_screenshot_is_shown(client) -> None:
    call = {"id": "1", "type": "function", "function": {"name": "look", "arguments": "{}"}}
    before = user(QUESTION), {"role": "assistant", "tool_calls": [call]}
    results = [
        {"role": "tool", "tool_call_id": "1", "content": [image(i)]} for i in (FIRST, SECOND)
    ]
    assert len({likelihood(client, *before, result) for result in results}) == 2
    assert chat(client, *before, results[0], model="blind").choices


@pytest.mark.parametrize(
    ("model", "parts", "why"),
    [
        ("blind", [image(FIRST)], "blind does not accept images. Installed models that do: seeing"),
        ("seeing", [image("", "https://example.invalid/cat.png")], "must be sent as base64 data"),
        ("seeing", [image("", "/home/me/cat.png")], "opens no file"),
        ("seeing", [image(FIRST), image(HEIC)], "image 2 cannot be used: HEIC"),
        ("seeing", [image(FIRST[:400])], "damaged"),
        ("seeing", [image(FIRST)] * (IMAGES_MAX + 1), "33 images in one message"),
        ("seeing", [{"type": "input_audio", "input_audio": {}}], "audio and video are not"),
    ],
    ids=["blind", "URL", "path", "HEIC", "damaged", "too many", "audio"],
)
def test_what_is_refused_when_new_becomes_a_note_in_the_history(client, model, parts, why) -> None:
    with pytest.raises(openai.BadRequestError, match=why):
        chat(client, user(*parts, QUESTION), model=model, stream=True)
    assert chat(client, user(*parts, QUESTION), user(QUESTION), model=model).choices


@pytest.mark.skipif(FOUND is None, reason="chromium is not installed")
def test_the_page_takes_attached_pasted_and_dropped_images(device, tmp_path) -> None:
    (file := tmp_path / "photo.png").write_bytes(IMAGES[0])
    transfer = """((bytes, name) => {
        const data = new DataTransfer();
        data.items.add(new File([Uint8Array.from(atob(bytes), (c) => c.charCodeAt(0))], name));
        return data;
    })(%s)"""
    good, bad = (
        transfer % json.dumps(each)[1:-1] for each in ([SECOND, "b.png"], [HEIC, "c.heic"])
    )
    with chromium() as browser, new_page(browser) as page:
        page.goto(device.url)
        wait_for(page, "document.getElementById('model').value === 'seeing'")
        page.set_input_files("#image-files", file)
        page.evaluate(f"dispatchEvent(new ClipboardEvent('paste', {{ clipboardData: {good} }}))")
        for each in (good, bad):
            page.evaluate(f"dispatchEvent(new DragEvent('drop', {{ dataTransfer: {each} }}))")
        wait_for(page, "document.querySelector('#attached p')?.textContent.includes('c.heic')")
        page.click("#attached button:nth-child(3)")
        page.click("#send")
        wait_for(page, ANSWERED)
        page.goto(device.url)
        widths = "[...document.querySelectorAll('.question img')].map((one) => one.naturalWidth)"
        wait_for(page, f"String({widths}) === '150,61'")
        assert page.text_content(".trouble") == ""
        assert not page.complaints
