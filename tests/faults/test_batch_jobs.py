"""A batch job and a person share three real daemons, through the OpenAI and Ollama clients."""

import asyncio
import json
from contextlib import contextmanager

import jsonschema
import ollama
import openai
import pytest

from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons import driver
from lab.daemons.group import GroupDevice
from lab.models.importing import import_file
from lab.models.tiny_encoders import write_encoder
from lab.sizes import sized
from lab.waiting import until
from tests.harness.trio import paused

pytestmark = pytest.mark.swarm
DOCUMENTS = sized(100, 200)
TOPICS = "rent", "bees", "taxes", "trains"
SCHEMA = {
    "type": "object",
    "properties": {"tag": {"enum": [*TOPICS], "description": "The topic"}},
    "required": ["tag"],
    "additionalProperties": False,
}


@contextmanager
def running(store: Store, folder, model: str, budget_mb: int):
    fields, (port,) = {"model": model, "key": driver.new_key()}, driver.free_ports(1)
    with driver.configured(folder, [budget_mb] * 3, store, GroupDevice, **fields) as devices:
        devices[0].set(api={"tcp_port": port})
        yield devices, f"http://127.0.0.1:{port}"


async def share(devices, url: str, encoder: str) -> None:
    entry, documents = devices[0], [f"Note {n} is about {TOPICS[n % 4]}." for n in range(DOCUMENTS)]
    keys = [entry.request("POST", "/keys", {"add": name})[1]["key"] for name in ("batch", "person")]
    batch, person = (
        openai.AsyncOpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0) for key in keys
    )
    embedder = ollama.AsyncClient(url, headers={"Authorization": f"Bearer {keys[0]}"})
    form = {"type": "json_schema", "json_schema": {"name": "tags", "schema": SCHEMA}}

    def chat(client, text: str, **options):
        messages = [{"role": "user", "content": text}]
        return client.chat.completions.create(model=entry.model, messages=messages, **options)

    def embedding_member():
        states = (
            (d, m["state"])
            for d in devices[1:]
            for m in d.status()["models"]
            if m["name"] == encoder
        )
        return next((device for device, state in states if state == "open"), None)

    async with batch, person, embedder._client, asyncio.TaskGroup() as group:
        tags = [
            group.create_task(chat(batch, text, response_format=form, seed=1)) for text in documents
        ]
        await asyncio.wait(tags, return_when=asyncio.FIRST_COMPLETED)
        vectors = [group.create_task(embedder.embed(encoder, text)) for text in documents]
        question = group.create_task(chat(person, "Is the light on?", max_tokens=2))
        (await asyncio.to_thread(until, embedding_member)).kill()
        await question
        assert sum(task.done() for task in tags) < DOCUMENTS / 2
        for device in devices:
            device.fault("slow", False)
    for task in tags:
        jsonschema.validate(json.loads(task.result().choices[0].message.content), SCHEMA)
    together = entry.request("POST", "/api/embed", {"model": encoder, "input": documents})[1][
        "embeddings"
    ]
    assert [task.result().embeddings[0] for task in vectors] == together


def start(devices, encoder: str) -> None:
    devices[0].start()
    until(devices[0].status)  # its engine is still starting
    assert devices[0].request("POST", "/api/embed", {"model": encoder, "input": "early"})[0] == 200
    driver.start(devices)


@pytest.mark.slow
def test_a_question_passes_a_batch_that_outlives_a_device(tiny_gguf, tmp_path) -> None:
    import_file(store := Store(tmp_path / "store"), tiny_gguf, "tiny")
    source = write_encoder(tmp_path / "bert")
    assert main(["model", "add", str(source), "--store", str(store.root)]) == 0
    with running(store, tmp_path, "tiny", 200) as (devices, url):
        for device in devices:
            device.fault("slow")
        start(devices, "bert")
        with paused(devices[0]):  # forwarding would not pay for so small a model
            asyncio.run(share(devices, url, "bert"))


@pytest.mark.slow
@pytest.mark.full
def test_the_same_with_trained_models(granite_store, tmp_path) -> None:
    store, model = granite_store, driver.GRANITE
    with running(store, tmp_path, model, driver.budget_mb(3, model)) as (devices, url):
        start(devices, "all-minilm-l6-v2")
        asyncio.run(share(devices, url, "all-minilm-l6-v2"))
