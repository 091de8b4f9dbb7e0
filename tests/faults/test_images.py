"""The trained SmolVLM on two daemons: official clients and the page ask twice about an image, and
one device is killed in the second answer."""

import base64

import ollama
import openai
import pytest

from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.agents import Daemon, running, serving
from lab.models.drawn_images import MODEL, cases
from tests.harness.page import (
    ANSWERED,
    FOUND,
    ask,
    chromium,
    new_page,
    wait_for,
)

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
FIRST, SECOND = "What color is the house?", "Describe the picture in detail."
WAIT_S = 300


def shared(status) -> bool:
    return serving(status) and sum(map(bool, status["node"]["owners"].values())) == 2


def by_ollama(url: str, photo: bytes) -> None:
    with ollama.Client(url) as client:
        turns = [{"role": "user", "content": FIRST, "images": [photo]}]
        options = {"temperature": 0, "num_predict": 24}
        first = client.chat(MODEL, turns, options=options).message
        turns += [first, {"role": "user", "content": "What color is the ground?"}]
        assert "red" in first.content.lower()
        assert "green" in client.chat(MODEL, turns, options=options).message.content.lower()


def by_page(url: str, photo) -> None:
    with chromium() as browser, new_page(browser) as page:
        page.goto(url)
        wait_for(page, f"document.getElementById('model').value === '{MODEL}'")
        page.set_input_files("#image-files", photo)
        for count, question in enumerate((FIRST, "Is there a sun? Answer yes or no."), 1):
            ask(page, question)
            wait_for(page, f"document.querySelectorAll('.reply').length === {count}")
            wait_for(page, ANSWERED, WAIT_S)
        print(page.inner_text("#log"))
        assert not page.complaints


def test_a_second_question_outlives_a_device(tmp_path) -> None:
    if MODEL not in (store := Store(default_store())).names():
        pytest.skip(f"coeld model add {MODEL}")
    [*cases()][3][0].save(photo := tmp_path / "photo.jpg")
    http, mqtt = driver.free_ports(2)
    both = {"memory": {"budget_mb": 130}, "model": {"name": MODEL}}
    both["engine"] = {"threads": 1}
    one = Daemon(
        tmp_path / "one", store.root, api={"tcp_port": http}, network={"mqtt_port": mqtt}, **both
    )
    two = Daemon(
        tmp_path / "two", tmp_path / "store", swarm={"neighbours": [f"127.0.0.1:{mqtt}"]}, **both
    )
    url, fetched = f"http://127.0.0.1:{http}", Store(tmp_path / "store")
    with (
        running(one, two),
        openai.OpenAI(base_url=f"{url}/v1", api_key="-") as client,
    ):
        one.wait(shared, within_s=WAIT_S)
        two.wait(
            lambda _: all(map(fetched.has, store.manifest(MODEL).vision.blobs())), within_s=WAIT_S
        )
        by_ollama(url, photo.read_bytes())
        if FOUND:
            by_page(url, photo)

        data = f"data:image/jpeg;base64,{base64.b64encode(photo.read_bytes()).decode()}"
        parts = [{"type": "image_url", "image_url": {"url": data}}, {"type": "text", "text": FIRST}]
        asked = {"model": MODEL, "temperature": 0, "max_tokens": 100}
        turns = [{"role": "user", "content": parts}]
        first = client.chat.completions.create(messages=turns, **asked)
        turns += [first.choices[0].message, {"role": "user", "content": SECOND}]
        undisturbed = client.chat.completions.create(messages=turns, **asked)
        assert undisturbed.usage.prompt_tokens_details.cached_tokens >= first.usage.prompt_tokens

        text, usage = "", {"stream_options": {"include_usage": True}}
        for chunk in client.chat.completions.create(messages=turns, stream=True, **asked, **usage):
            text += "".join(choice.delta.content or "" for choice in chunk.choices)
            if text and two.process.poll() is None:
                two.kill()
        print(text, chunk.usage.x_coeld["stalls"])
        assert chunk.usage.x_coeld["stalls"]
        assert text == undisturbed.choices[0].message.content
