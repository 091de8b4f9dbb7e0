"""What an image costs other answers: no pause while it is decoded, and memory only while in use."""

import math
import threading
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from coeld.engine.model.progress import PROGRESS
from coeld.engine.serving.vision import encoder as encoding
from coeld.engine.serving.vision.clips import Clip
from coeld.engine.serving.vision.encoder import VisionEncoder
from coeld.engine.serving.vision.images import ImageFile
from coeld.errors import Overloaded
from coeld.store import image_sizes
from coeld.store.store import Store
from coeld.wire.ipc.commands import TokenizePrompt
from coeld.wire.ipc.events import ChunksDone
from coeld.wire.requests import Done, GenerationRequest, Message, OutputFormat
from lab.models.tiny_vision import IMAGES, write_seeing
from lab.waiting import until
from tests.harness.engine_options import OPTIONS
from tests.harness.job_engine import Engine
from tests.harness.open_models import opened
from tests.harness.vision import FLOAT32, MARKS, add, logits_of


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp("encoder")
    add(made := Store(root / "store"), write_seeing(root / "source", "idefics3"), *FLOAT32)
    return made


def test_a_grammar_is_compiled_while_another_requests_image_is_decoded(store, monkeypatch) -> None:
    go_on, decode = threading.Event(), ImageFile._decoded
    monkeypatch.setattr(ImageFile, "_decoded", lambda file: go_on.wait(60) and decode(file))
    ask = GenerationRequest(
        messages=(Message(role="user", content=MARKS[0]),), images={MARKS[0]: IMAGES[0]}
    )
    engine = Engine(opened(store))
    engine.submit(TokenizePrompt(0, "image", ask))
    engine.start("regex", OutputFormat(kind="regex", value="a"))
    assert isinstance(engine.end_of("regex"), Done)
    assert not engine.payloads("image")
    until(lambda: not PROGRESS.report())  # else a long wait for the worker would count as a hang
    go_on.set()
    assert isinstance(engine.end_of("image"), ChunksDone)


def test_only_the_same_client_is_spared_the_check_of_an_image(store, monkeypatch) -> None:
    decoded, decode = [], ImageFile._decoded
    monkeypatch.setattr(ImageFile, "_decoded", lambda file: decoded.append(file) or decode(file))
    images, counts = opened(store).text.images, []
    for tenant in 1, 1, 3:
        messages = (Message(role="user", content=MARKS[0]),)
        ask = GenerationRequest(messages=messages, images={MARKS[0]: IMAGES[0]}, tenant=tenant)
        images.read(ask, context_tokens=4096)
        counts.append(len(decoded))
    assert counts == [1, 1, 2]


def test_the_encoder_takes_its_part_of_a_set_budget_until_it_is_idle(store) -> None:
    model = opened(store, share=1.001)
    model._options, offloader = msgspec.structs.replace(OPTIONS, budget_mb=1), model.offloader
    encoder, experts = model.text.images.encoder, offloader.bytes
    assert (logits_of(model) == logits_of(opened(store))).all()
    offloader.settle()
    assert encoder.bytes == model.manifest.vision.bytes < model.mapped_bytes
    assert offloader.bytes + encoder.bytes <= 1.001 * experts
    for still_open in (True, False):
        encoder.close_if_idle()
        assert bool(encoder.bytes) == still_open
    model.measure_memory()
    offloader.settle()
    assert offloader.bytes == experts


def test_caches_make_room_for_a_large_tile(tmp_path, monkeypatch) -> None:
    add(store := Store(tmp_path / "store"), write_seeing(tmp_path / "source", "qwen3_5"), *FLOAT32)
    model = opened(store)
    encoder, vision, reserved = model.text.images.encoder, model.manifest.vision, []
    monkeypatch.setattr(image_sizes, "SMALL_PIXELS", 1000)
    monkeypatch.setattr(encoding, "read_memory", lambda: SimpleNamespace(available_bytes=0))
    clip = Clip.of(np.zeros((80, 80, 3), np.uint8), vision.tower.step)
    with pytest.raises(Overloaded):
        encoder.encode(vision, clip)
    encoder.cached_bytes = lambda: 10**9
    encoder.make_room = lambda: reserved.append(encoder.bytes)
    encoder.encode(vision, clip)
    patches = (80 // vision.tower.patch) ** 2
    assert reserved == [vision.bytes + image_sizes.encoding_bytes(vision.tower, patches)]
    assert encoder.bytes == vision.bytes


def test_the_encoder_is_verified_only_when_it_is_first_opened(store, monkeypatch) -> None:
    vision = opened(store).manifest.vision
    side = math.isqrt(vision.tower.pixels_min)
    verified = []
    monkeypatch.setattr(store, "verify", verified.append)
    encoder = VisionEncoder(store)
    for _ in range(2):
        encoder.encode(vision, Clip.of(np.zeros((side, side, 3), np.uint8), vision.tower.step))
        encoder.close_if_idle()
        encoder.close_if_idle()
        assert not encoder.bytes
    assert verified == [vision.blobs()]
