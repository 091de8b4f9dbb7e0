"""Real daemons and a small model of which one copy fills them: a new version, while one answers."""

import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from coeld.store.store import Store
from lab.daemons import driver, engine_faults
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.python_path import with_site
from lab.daemons.several_models import streaming
from lab.models.importing import import_file, linked
from lab.models.tiny_gguf import write_tiny_llama
from tests.harness.engine import Engine

pytestmark = pytest.mark.swarm
LAYERS, THIRD_MB = 6, 9
PROMPT, CONTEXT, TOKENS, FEW = "the", 2048, 1800, 100
WAIT_S = 600.0
SIZE = {"layers": LAYERS, "hidden": 256, "width": 4096, "context": CONTEXT}


def stream(device: Daemon, tokens: int) -> Iterator[str]:
    """Yield the pieces of an answer, as they come."""
    body = {"prompt": PROMPT, "max_tokens": tokens, "temperature": 0, "stream": True}
    with streaming(device, "/v1/completions", body) as response:
        assert response.status == 200
        for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
            assert "error" not in chunk, chunk
            yield from (each["text"] for each in chunk["choices"])


def versions(status: dict[str, Any]) -> dict[str, Any]:
    """What the device says of itself."""
    node = status["node"]
    (me,) = (member for member in node["members"] if member["node"] == node["me"])
    return me["versions"]


def expected(store: Store) -> list[str]:
    """What one engine alone answers: much with the first version, little with the second."""
    engine, texts = Engine(store.root, context=CONTEXT), []
    engine.hear("ready")
    for manifest, tokens in zip(store.versions("tiny"), (TOKENS, FEW), strict=True):
        engine.say("open", model="tiny", hash=manifest.hash)
        engine.hear("opened")
        engine.load(manifest.demand().lots())
        engine.hear("loaded")
        texts.append(engine.answer("one", prompt=PROMPT, max_tokens=tokens)[0])
    engine.close()
    return texts


@pytest.fixture
def stores(tmp_path: Path) -> tuple[Store, Store]:
    """The model in its first version, and in both."""
    seeds = 1, 2  # neither of these says anything that ends its answer
    files = [write_tiny_llama(tmp_path / f"{n}.gguf", seed=n, **SIZE) for n in seeds]
    first = Store(tmp_path / "first")
    import_file(first, files[0], "tiny")
    both = linked(first, tmp_path / "both")
    import_file(both, files[1], "tiny", update=True)
    return first, both


def install(source: Store, root: Path) -> None:
    """As `coeld model add --update` ends: blobs, then the manifest."""
    store, manifest = Store(root), source.manifest("tiny")
    with store.lock():
        for ref in manifest.blobs():
            if not store.has(ref):
                shutil.copy(source.blob_path(ref), store.blob_path(ref))
        store.save(manifest)


@pytest.mark.slow
def test_an_answer_ends_on_its_version_and_the_next_begins_on_the_new_one(
    tmp_path: Path, stores: tuple[Store, Store]
) -> None:
    first, both = stores
    old, new = expected(both)
    assert old[: len(new)] != new
    (port,) = driver.free_ports(1)
    devices = []
    for number in range(3):
        folder = tmp_path / f"d{number}"
        linked(first, folder / "store")
        device = Daemon(
            folder,
            folder / "store",
            memory={"budget_mb": THIRD_MB},
            engine={"threads": 1, "patience_s": WAIT_S, "context_tokens": CONTEXT},
            model={"name": "tiny"},
            network={"mqtt_port": 0 if number else port, "blob_mb_per_s": 0},
            swarm={"neighbours": [f"127.0.0.1:{port}"] if number else []},
        )
        device.wait_s = WAIT_S
        site = str(engine_faults.prepare(folder))
        device.default_command = tuple(with_site(device.default_command, site))
        devices.append(device)
    with running(*devices), ThreadPoolExecutor(2) as threads:
        for device in devices:
            device.wait(serving)
        asker = devices[1]
        pieces: list[str] = []
        for device in devices:  # the answer has to outlast the transfer
            (device.folder / "board").touch()
        began = time.monotonic()
        answer = threads.submit(lambda: [*map(pieces.append, stream(asker, TOKENS))])
        asker.wait(lambda _: bool(pieces))
        install(both, tmp_path / "d0" / "store")
        asker.wait(lambda status: versions(status)["requests"] == "draining")
        assert not answer.done(), f"the answer took only {time.monotonic() - began:.1f} s"
        devices[2].wait(lambda status: versions(status)["requests"] != "serving")
        waits = threads.submit(lambda: "".join(stream(devices[2], FEW)))
        for device in devices:
            (device.folder / "board").unlink()
        answer.result()
        assert "".join(pieces) == old
        for device in devices:
            reported = device.wait(lambda status: versions(status)["open"] == 2 and serving(status))
            assert reported["node"]["model"]["version"] == 2
        assert waits.result() == new, "who came in the gap has waited"
        assert ["".join(stream(device, FEW)) for device in devices] == [new] * 3
        for number in range(3):
            store = Store(tmp_path / f"d{number}" / "store")
            devices[number].wait(lambda _, store=store: len(store.versions("tiny")) == 1)
