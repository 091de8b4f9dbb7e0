"""A real engine's worker processes: what they keep out of it, when they end, and their failures."""

import ctypes
import json
import os
import select
import socket
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psutil
import pytest

from coeld.engine.model import worker_client
from coeld.engine.model.worker_client import OnDemandWorker, end_idle_workers
from coeld.engine.model.worker_messages import ImageSetup, MeasureImage
from coeld.errors import BadRequest, Unavailable
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models.tiny_encoders import TEXTS, write_encoder, write_reranker
from lab.models.tiny_vision import IMAGES, write_seeing
from lab.waiting import until
from tests.harness.engine import Engine
from tests.harness.vision import FLOAT32, MARKS, add


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp("workers")
    add(made := Store(root / "store"), write_seeing(root / "source", "idefics3"), *FLOAT32)
    for source in write_encoder(root / "embedder", "bert"), write_reranker(root / "ranker", "bert"):
        assert main(["model", "add", str(source), "--store", str(made.root)]) == 0
    return made


@pytest.fixture
def engine(store, tmp_path) -> Iterator[Engine]:
    """It has no state yet, so it measures and checks its kernels."""
    made = Engine(store.root, context=1024, calibration=tmp_path / "calibration.json")
    made.hear("ready")
    made.say("open", model="tiny", hash="")
    made.hear("opened")
    made.load(store.manifest("tiny").demand().lots())
    made.hear("loaded")
    yield made
    made.close()


def workers(engine: Engine) -> list[psutil.Process]:
    return psutil.Process(engine.process.pid).children()


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    except psutil.NoSuchProcess:
        return True


def has_unread_request(worker: psutil.Process) -> bool:
    """Looks at a duplicate of the worker's socket (pidfd_open, pidfd_getfd)."""
    syscall = ctypes.CDLL(None).syscall
    with os.fdopen(syscall(434, worker.pid, 0)) as process:
        fd = syscall(438, process.fileno(), int(worker.cmdline()[-1]), 0)
    with socket.socket(fileno=fd) as duplicate:
        return bool(select.select([duplicate], [], [], 0)[0])


def encode(engine: Engine, model: str = "embedder") -> None:
    engine.say("encode", id="e", model=model, texts=[TEXTS[0]], truncate=True, query="the")


def show_image(engine: Engine, data: bytes) -> None:
    messages = [{"role": "user", "content": MARKS[0]}]
    engine.generate("i", prompt=None, messages=messages, images={MARKS[0]: len(data)})
    engine.file.write(data)
    engine.file.flush()


def outcome(engine: Engine) -> dict:
    return engine.hear("done", "vectors_done", "error")


def test_libraries_stay_in_workers_whose_failure_costs_one_request(engine, tmp_path) -> None:
    _warning, *checked = json.loads((tmp_path / "calibration-kernels.json").read_text())["value"]
    assert checked
    assert not workers(engine)
    text = engine.answer("before")[0]
    started: list[psutil.Process] = []
    for ask in (lambda _: encode(engine), lambda index: show_image(engine, IMAGES[index])):
        ask(0)
        assert outcome(engine)["ev"] != "error"
        (worker,) = {*workers(engine)} - {*started}
        worker.suspend()
        ask(1)
        until(partial(has_unread_request, worker))
        assert engine.answer("meanwhile")[0] == text
        worker.kill()
        failure = outcome(engine)
        assert (failure["type"], "exit status -9" in failure["message"]) == ("Unavailable", True)
        ask(1)
        assert outcome(engine)["ev"] != "error"
        started = workers(engine)
    assert engine.stats()["worker_bytes"] > 20_000_000
    mapped = Path(f"/proc/{engine.process.pid}/maps").read_text()
    assert not [name for name in ("onnxruntime", "PIL", "pillow") if name in mapped]
    started[0].suspend()  # as if it were stuck in a library
    engine.process.kill()
    until(lambda: all(map(has_ended, started)))


def test_text_encoders_share_a_worker_that_ends_with_the_last(engine) -> None:
    for model in "embedder", "ranker":
        encode(engine, model)
        assert outcome(engine)["ev"] == "vectors_done"
    (worker,) = workers(engine)
    engine.say("close_encoder", model="embedder")
    encode(engine, "ranker")
    assert (outcome(engine)["ev"], workers(engine)) == ("vectors_done", [worker])
    worker.kill()  # while it idles, which costs no request
    until(lambda: has_ended(worker))
    encode(engine, "ranker")
    assert outcome(engine)["ev"] == "vectors_done"
    engine.say("close_encoder", model="ranker")
    until(lambda: not workers(engine))


@pytest.fixture
def worker(store) -> Iterator[OnDemandWorker]:
    made = OnDemandWorker("worker", lambda: ImageSetup(bytes(store.root), 1))
    made.call(MeasureImage(IMAGES[0]), tuple[int, int])
    yield made
    made.end()


def test_a_worker_survives_a_bad_request_and_ends_when_idle(worker, monkeypatch) -> None:
    pid = worker.pid
    with pytest.raises(BadRequest, match="damaged"):
        worker.call(MeasureImage(b"text"), tuple[int, int])
    end_idle_workers()
    assert worker.pid == pid
    later_s = time.monotonic() + worker_client.IDLE_S
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: later_s)
        end_idle_workers()
    assert (worker.pid, psutil.pid_exists(pid)) == (None, False)


def test_a_worker_that_gets_nothing_done_is_replaced(worker, monkeypatch) -> None:
    (stopped := psutil.Process(worker.pid)).suspend()
    with monkeypatch.context() as patch:
        patch.setattr(worker_client, "DISK_STALL_S", 0.2)
        with pytest.raises(Unavailable, match="has not answered"):
            worker.call(MeasureImage(IMAGES[0]), tuple[int, int])
    until(lambda: has_ended(stopped))
    assert worker.call(MeasureImage(IMAGES[0]), tuple[int, int])
