"""Installing and removing models over HTTP and in the page, from a stand-in hub."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import ollama
import psutil
import pytest

from coeld.host.memory import read_memory
from coeld.importing.sources.catalogue import lookup
from coeld.importing.sources.hub_reference import parse_reference
from coeld.store.staging import unfinished
from coeld.store.store import Store
from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from lab.daemons.hub_server import Hub, running_hub
from lab.daemons.several_models import streaming
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_encoders import write_encoder
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.page import (
    Page,
    wait_for,
)

pytestmark = pytest.mark.swarm

(PORT,) = free_ports(1)
URL = f"http://127.0.0.1:{PORT}"
PAGE = "https://notes.example"
REMOTE = {"X-Forwarded-For": "192.0.2.7"}
ENTRY = "smollm2-135m-instruct"


@pytest.fixture(scope="module")
def hub(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hub]:
    folder = tmp_path_factory.mktemp("hub")
    with running_hub() as made:
        made.repositories["org/Small"] = write_folder(folder / "chat", "llama")
        made.repositories["org/bert"] = write_encoder(folder / "bert")
        yield made


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory, hub: Hub) -> Iterator[Device]:
    folder = tmp_path_factory.mktemp("management")
    install(folder / "store")
    api = {"tcp_port": PORT, "origins": [PAGE]}
    one = Device(folder / "one", folder / "store", api=api, memory={"budget_mb": 500})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_ENDPOINT", hub.url)
        patch.setenv("HF_HOME", str(folder / "hf"))
        with running(one):
            one.wait(serving)
            yield one


def store_of(device: Device) -> Store:
    return Store(device.folder.parent / "store")


def installation(device: Device) -> dict:
    return device.request("GET", "/catalogue")[1]["installation"]


def test_ollamas_client_pulls_uses_and_deletes_a_model(device: Device) -> None:
    name = "hf.co/org/Small"
    with ollama.Client(URL) as client:
        *progress, last = client.pull(name, stream=True)
        assert last.status == "success"
        assert {p.status for p in progress if p.total and p.completed == p.total} >= {"downloading"}
        assert [model.model for model in client.list().models] == ["tiny:latest", "small:latest"]
        assert client.generate(name, "hi").response == "you said: hi "
        store = store_of(device)
        store.blob_path(lost := store.manifest("small").experts[0][0]).unlink()
        assert client.pull(name).status == "success"
        assert store.read(lost), "pulling again has repaired it"
        assert client.delete(name).status == "success"
        assert store_of(device).names() == ["tiny"]
        with pytest.raises(ollama.ResponseError) as refusal:
            client.delete(name)
        assert refusal.value.status_code == 404


@pytest.mark.slow
def test_a_pull_shows_that_it_waits_for_the_hub(device: Device, hub: Hub, page: Page) -> None:
    hub.faults["model.safetensors"] = "down"
    with ollama.Client(URL) as client:
        lines = client.pull("org/Small", stream=True)
        try:
            assert any("(HTTP 503): waiting" in line.status for line in lines)
            page.goto(URL)
            page.click("#show-catalogue")
            wait_for(
                page, "document.querySelector('[data-model=small]')?.innerText.includes('503')"
            )
        finally:
            hub.faults.clear()
        assert ([*lines][-1].status, installation(device)["waiting"]) == ("success", None)
        client.delete("small")


def test_installed_models_answer_to_their_names_in_ollama(device: Device) -> None:
    store = store_of(device)
    for name, ollamas in ((ENTRY, "smollm2:135m"), ("mine-3b", "mine:3b")):
        install(store.root, name)
        with ollama.Client(URL) as client:
            assert client.pull(ollamas).status == "success"
            assert client.generate(ollamas, "hi").response == "you said: hi "
            assert client.delete(ollamas).status == "success"
    device.wait(lambda _: store.names() == ["tiny"])


def test_a_request_names_no_path_and_no_other_host(device: Device, hub: Hub) -> None:
    folder = hub.repositories["org/Small"]
    for source in (str(folder), f"file://{folder}", "../store", f"{hub.elsewhere}/org/Small"):
        status, refusal = device.request("POST", "/api/pull", {"model": source})
        assert (status, "coeld model add" in refusal["error"]) == (400, True), source
    status, refusal = device.request("POST", "/api/pull", {"model": "nothing:3b"})
    assert (status, ENTRY in refusal["error"]) == (404, True)
    status, refusal = device.request("POST", "/api/pull", {"model": "org/none", "stream": False})
    assert (status, "org/none" in refusal["error"]) == (500, True)  # as in Ollama


def test_a_model_that_the_disk_cannot_hold_is_refused_with_507(device: Device) -> None:
    agent = psutil.Process(device.process.pid)
    before = agent.rlimit(psutil.RLIMIT_FSIZE)
    agent.rlimit(psutil.RLIMIT_FSIZE, (16384, before[1]))  # its children inherit that
    try:
        with streaming(device, "/api/pull", {"model": "org/bert", "stream": False}) as response:
            status, refusal = response.status, json.load(response)
    finally:
        agent.rlimit(psutil.RLIMIT_FSIZE, before)
    assert (status, "Make room and try again" in refusal["error"]) == (507, True)
    with streaming(device, "/api/delete", {"model": "bert"}, "DELETE"):
        assert unfinished(store_of(device)) == {}


def test_only_this_machine_or_a_key_made_for_it_may_change_models(device: Device) -> None:
    def bearer(**wanted: object) -> dict[str, str]:
        return {"Authorization": f"Bearer {device.request('POST', '/keys', wanted)[1]['key']}"}

    def statuses(headers: dict[str, str]) -> list[int]:
        asked = (
            ("POST", "pull", "tiny"),
            ("POST", "pull", "nothing"),
            ("DELETE", "delete", "nothing"),
        )
        with httpx.Client(base_url=f"{URL}/api", headers=headers) as client:
            return [client.request(how, to, json={"model": m}).status_code for how, to, m in asked]

    plain, manager = bearer(add="plain"), bearer(add="manager", manage_models=True)
    for allowed in ({}, {"Origin": URL}, manager | REMOTE, manager | {"Origin": PAGE}):
        assert statuses(allowed) == [200, 404, 404]
    for restricted in (plain, plain | REMOTE, {"Origin": PAGE}):
        assert statuses(restricted) == [200, 403, 403]
    assert statuses(REMOTE) == [401] * 3
    assert httpx.get(f"{URL}/catalogue", headers=plain).json()["may_manage"] is False
    assert device.request("GET", "/keys")[1]["manage_models"] == ["manager"]


@pytest.mark.slow
def test_a_pull_ends_when_its_client_leaves(device: Device, hub: Hub, monkeypatch) -> None:
    monkeypatch.setitem(hub.faults, "model.safetensors", "stall")
    before = hub.weight_bytes()
    with streaming(device, "/api/pull", {"model": "org/Small"}) as lines:
        assert json.loads(lines.readline()) == {"status": "pulling small"}
        device.wait(lambda _: hub.weight_bytes() > before)
        status, refusal = device.request("POST", "/api/pull", {"model": "org/bert"})
        assert (status, "small is being installed" in refusal["error"]) == (503, True)
    device.wait(lambda _: not installation(device)["running"])
    assert len(device.children()) == 1, "the engine"
    with streaming(device, "/api/delete", {"model": "small"}, "DELETE"):
        assert (store_of(device).names(), unfinished(store_of(device))) == (["tiny"], {})


def test_the_page_installs_chooses_and_removes_a_model(
    page: Page, device: Device, hub: Hub
) -> None:
    name = "minicpm5-15b-a2.5b"  # the catalogue has no hashes for it, so a stand-in passes
    reference = parse_reference(lookup(name).source)
    hub.repositories[reference.repository] = hub.repositories["org/Small"]
    row = "document.querySelector('#{} [data-model=\"{}\"]')".format
    page.goto(URL)
    page.click("#show-catalogue")
    wait_for(page, f"/Fits, about [0-9.]+ tokens/.test({row('available', ENTRY)}?.innerText)")
    large = row("available", "qwen3-30b-a3b")
    assert "untested" in page.evaluate(f"{large}.innerText")
    assert "untested" not in page.evaluate(f"{row('available', ENTRY)}.innerText")
    page.evaluate("confirm = (text) => { window.asked = text }")
    page.evaluate(f"{large}.querySelector('button').click()")
    wait_for(page, "window.asked?.includes('does not fit')")
    page.evaluate("confirm = () => true")
    page.evaluate(f"{row('available', name)}.querySelector('button').click()")
    wait_for(page, f"{row('available', name)}?.querySelector('progress')")
    assert not page.evaluate("document.querySelector('#available [role=alert]')?.innerText")
    wait_for(page, f"document.querySelector('#model [value=\"{name}\"]')")
    page.click("#close-catalogue")
    page.evaluate(f"document.getElementById('model').value = '{name}'")
    page.click("#ideas button")
    wait_for(page, "document.querySelector('.reply')?.innerText.includes('you said')")
    wait_for(page, f"document.getElementById('summary').innerText.includes('{name}')")
    page.click("#show-catalogue")
    wait_for(page, f"{row('installed', name)}?.querySelector('.tag')?.innerText === 'open'")
    device.request("POST", "/api/create", {"model": "nick", "from": name, "stream": False})
    wait_for(page, row("installed", "nick"))
    page.evaluate(f"{row('installed', 'nick')}.querySelector('button').click()")
    wait_for(page, f"!{row('installed', 'nick')}")
    page.evaluate(f"{row('installed', name)}.querySelector('button').click()")
    wait_for(page, "document.getElementById('model').innerText.trim() === 'tiny'")
    assert page.complaints == []
    device.wait(lambda _: store_of(device).names() == ["tiny"])


@pytest.mark.slow
@pytest.mark.skipif(read_memory().available_bytes < 12e9, reason="12 GB of memory are not free")
def test_the_page_offers_and_installs_a_smaller_file(
    page: Page, hub: Hub, tiny_gguf: Path, tmp_path: Path, monkeypatch
) -> None:
    name, (port,) = "qwen3-30b-a3b:UD-IQ2_XXS", free_ports(1)
    reference = parse_reference(lookup(name).source)
    monkeypatch.setattr(hub, "commit", reference.revision)
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    (folder := tmp_path / "repository").mkdir()
    shutil.copy(tiny_gguf, folder / "m-UD-IQ2_XXS.gguf")
    hub.repositories[reference.repository] = folder
    install(tmp_path / "store")
    settings = {"api": {"tcp_port": port}, "memory": {"budget_mb": 10_700}}
    one = Device(tmp_path / "one", tmp_path / "store", **settings)
    row = "document.querySelector('#available [data-model=qwen3-30b-a3b]')"
    with running(one):
        one.wait(serving)
        page.goto(f"http://127.0.0.1:{port}")
        page.click("#show-catalogue")
        wait_for(page, f"/UD-IQ2_XXS .10.4 GB. fits.*cost quality/.test({row}?.innerText)")
        page.evaluate(f"{row}.querySelector('[aria-label=\"Install {name}\"]').click()")
        wait_for(page, "document.querySelector('#installed [data-model=qwen3-30b-a3b-ud-iq2_xxs]')")
        wait_for(page, f"{row}.querySelectorAll('button').length === 1")
        assert page.complaints == []


def test_a_copy_is_a_second_name_for_the_same_open_model(device: Device) -> None:
    with ollama.Client(URL) as client:
        assert client.copy("Tiny:latest", "gpt-4o-mini").status == "success"
        assert client.generate("gpt-4o-mini", "hi").response == "you said: hi "
        assert "gpt-4o-mini:latest" in [model.model for model in client.list().models]
        assert [model.model for model in client.ps().models] == [
            "tiny:latest",
            "gpt-4o-mini:latest",
        ]
        cards = device.request("GET", "/v1/models")[1]["data"]
        assert [card["id"] for card in cards] == ["tiny", "gpt-4o-mini"]
        for call, status in (
            (lambda: client.copy("nothing", "other"), 404),
            (lambda: client.copy("", "other"), 404),
            (lambda: client.copy("tiny", "../other"), 400),
            (lambda: client.copy("gpt-4o-mini", "tiny"), 400),
            (lambda: client.delete("tiny"), 400),
        ):
            with pytest.raises(ollama.ResponseError) as refusal:
                call()
            assert refusal.value.status_code == status
        asked = {"source": "tiny", "destination": "other"}
        assert (
            httpx.post(f"{URL}/api/copy", json=asked, headers={"Origin": PAGE}).status_code == 403
        )
        assert client.delete("gpt-4o-mini").status == "success"
        assert [model.model for model in client.list().models] == ["tiny:latest"]
