"""The tiles of a request go to the devices that finish first, and come back with the same bits."""

from collections import Counter

import numpy as np
import pytest

from coeld.engine.core.request import FRAMES_KL
from coeld.engine.parallel.transport.frames import Encode
from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import Context
from coeld.engine.serving.vision import dispatch
from coeld.engine.serving.vision.dispatch import EncodingOffer, deal
from coeld.errors import Overloaded, PeerError
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message
from lab.engines.span_devices import A, B, C, D, Device, routed
from lab.models.tiny_vision import image_file, write_seeing
from tests.harness.logits import Recording
from tests.harness.vision import FLOAT32, add

FRAMES = {str(10**23 + seed): image_file(40, 30, seed) for seed in range(8)}


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp("dispatch")
    add(made := Store(root / "store"), write_seeing(root / "source", "gemma4"), *FLOAT32)
    return made


@pytest.fixture
def devices(store):
    """As slow at their tiny tiles as real devices are at real ones. Each counts its `tiles`."""
    made = routed([Device(store.manifest("tiny"), store, node) for node in (A, B, C, D)])
    for each in made:
        encoder, each.tiles = each.model.text.images.encoder, 0

        def counted(*arguments, device=each, encode=encoder.encode):
            device.tiles += 1
            return encode(*arguments)

        encoder.speed, encoder.encode = lambda: 10.0, counted
    yield made
    for each in made:
        each.close()


def asked_about(device: Device, frames: dict, **fields):
    ask = GenerationRequest(
        messages=(Message(role="user", content="".join(frames)),), images=frames
    )
    prompt = prompt_for(device.model.text, ask, Context(4096, "", ""))
    return device.ask(1, prompt.tokens, images=prompt.images, **fields)


def logits(device: Device) -> np.ndarray:
    return asked_about(device, FRAMES, sampler=Recording()).sampler.logits[0]


def test_a_job_goes_to_who_finishes_it_first() -> None:
    jobs, here = [(10, 100)] * 6, EncodingOffer(0, 0.1, 0)
    assert Counter(deal([here, EncodingOffer(0, 0.05, 0.0001)], jobs)) == {0: 2, 1: 4}
    assert deal([here, EncodingOffer(0, 0.1, 0.001)], jobs[:1]) == [0]
    assert set(deal([here, EncodingOffer(60, 0.01, 0), EncodingOffer(0, 0.01, 1)], jobs)) == {0}


def test_eight_frames_spread_evenly_and_survive_failures(devices, monkeypatch) -> None:
    asked, gone, failing, _ = devices
    expected = logits(asked)
    assert [each.tiles for each in devices] == [2, 2, 2, 2]

    def refuse(*_arguments):
        raise Overloaded("no memory")

    gone.server.close()
    failing.model.text.images.encoder.encode = refuse
    assert np.array_equal(logits(asked), expected)
    assert sum(each.tiles for each in devices) == 16

    monkeypatch.setattr(dispatch, "PEERS_MAX", 0)
    assert np.array_equal(logits(asked), expected)
    asked.model.text.images.encoder.encode = refuse
    with pytest.raises(Overloaded, match="no memory"):
        logits(asked)


def still(device: Device, **fields):
    return asked_about(device, dict.fromkeys(FRAMES, image_file(40, 30)), **fields)


def test_each_device_fuses_its_frames_and_no_exact_request_reuses_them(devices) -> None:
    fused = still(devices[0], kl_budget=FRAMES_KL, cache_prompt=True)
    assert [each.tiles for each in devices] == [1, 1, 1, 1]
    image_tokens = sum(span.rows * span.columns for span in fused.images.spans)
    assert fused.images.fused_patches == 9 * image_tokens // 2
    for budget in 0.0, 0.01:
        request = still(devices[0], kl_budget=budget, cache_prompt=True)
        assert (request.stats.reused, request.images.fused_patches) == (0, 0)


def test_a_device_without_memory_for_a_clip_encodes_single_tiles(devices) -> None:
    for each in devices:
        encoder = each.model.text.images.encoder

        def limited(vision, clip, encode=encoder.encode):
            if len(clip.frames) > 1:
                raise Overloaded("no memory")
            return encode(vision, clip)

        encoder.encode = limited
    assert still(devices[0], kl_budget=FRAMES_KL).images.fused_patches == 0
    assert [each.tiles for each in devices] == [2, 2, 2, 2]


def test_a_bad_tile_is_refused(devices) -> None:
    peers, vision = devices[0].peers, devices[0].model.manifest.vision
    for frames, size, why in (
        ([[[0]]], 432, "another vision"),
        ([[[0]]], 431, "a tile"),
        ([], 432, "a tile"),
        ([[[1]]], 432, "a tile"),
        ([[[0, 0]]], 432, "a tile"),
        ([[[1, 0]]], 864, "a tile"),
        ([[[0, 1], [2]]], 1296, "a tile"),
    ):
        graph = "0" * 64 if "vision" in why else vision.graph.sha256
        with peers.connect([B])[0] as peer:
            peer.ask(Encode(graph, 9, bytes(size), frames))
            with pytest.raises(PeerError, match=why):
                peers.replies([peer])
