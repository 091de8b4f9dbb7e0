"""Image embeddings in the scheduler: the prefix cache, batches, several devices and failures.

That positions and masks are right is the business of tests/golden/test_vision.py.
"""

import zlib
from concurrent.futures import Future

import numpy as np
import pytest

from coeld.engine.core.prompt_images import EncodedImage, PlacedImage, PromptImages
from coeld.engine.core.sampler import Sampler
from coeld.engine.model.batch import ImageSpan
from coeld.errors import ModelError
from coeld.store.store import Store
from lab.engines.span_devices import CHAIN, A, B, C, D, Device, drain, gathered, routed
from lab.models.importing import import_file
from lab.models.tiny_configs import HIDDEN
from lab.models.tiny_hybrids import golden_tokens, write_hybrid

KINDS = {"gemma4": (True, 0, 0), "qwen3_5_moe": (False, 3, 2)}
PROMPT = golden_tokens()[:330].tolist()
GRIDS = (100, 10, 17), (280, 4, 3)
"""The first crosses the end of a chunk and of an attention partition."""


class Hashing(Sampler):
    """Chooses by a hash of the logits, so that any bit changes the answer."""

    top = 0

    def choose(self, logits) -> int:
        return 3 + zlib.crc32(logits.tobytes()) % 200


class Images:
    """Random embeddings for two images of PROMPT."""

    def __init__(self, family: str, seeds=(1, 2), ready: bool = True) -> None:
        spans = [ImageSpan(*grid, *KINDS[family]) for grid in GRIDS]
        placed = [PlacedImage(span, bytes([seed])) for span, seed in zip(spans, seeds, strict=True)]
        self.rows = [
            np.random.default_rng(seed).standard_normal((rows * columns, HIDDEN), np.float32)
            for seed, (_, rows, columns) in zip(seeds, GRIDS, strict=True)
        ]
        self.futures, self.encoded = [Future(), Future()], []
        self.prompt = PromptImages(placed, self._encode)
        if ready:
            self.finish()

    def finish(self) -> None:
        for future, rows in zip(self.futures, self.rows, strict=True):
            future.set_result(EncodedImage(rows))

    def _encode(self, indices, _fuse):
        self.encoded += indices
        return [self.futures[index] for index in indices]

    def submit(self, device: Device, prompt=PROMPT):
        return device.submit(12, prompt, images=self.prompt, cache_prompt=True, sampler=Hashing())

    def answer(self, device: Device, prompt=PROMPT) -> list[int]:
        request = self.submit(device, prompt)
        device.finish()
        return request.listener.tokens


@pytest.fixture(scope="module", params=KINDS)
def family(request):
    return request.param


@pytest.fixture(scope="module")
def tiny_store(family, tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp(family)
    import_file(store := Store(root / "store"), write_hybrid(root / "source", family), "tiny")
    return store


def test_the_next_turn_encodes_nothing_and_another_image_misses_the_cache(device, family) -> None:
    asked = device(D)
    first = Images(family).answer(asked)
    again, longer = Images(family), [*PROMPT, *first, 7, 8]
    request = again.submit(asked, longer)
    asked.finish()
    assert (again.encoded, request.stats.reused >= len(PROMPT)) == ([], True)
    assert request.listener.tokens == Images(family).answer(device(D), longer)

    other = Images(family, seeds=(1, 3))
    request = other.submit(asked)
    asked.finish()
    assert request.stats.reused < GRIDS[1][0]
    assert request.listener.tokens == Images(family, seeds=(1, 3)).answer(device(D)) != first


def test_others_are_answered_while_an_image_is_encoded(device, family) -> None:
    asked, slow = device(D), Images(family, ready=False)
    waiting, text = slow.submit(asked), asked.submit(5)
    asked.until(text, 5)
    assert waiting.computed == GRIDS[0][0]
    slow.finish()
    others = [asked.submit(4, PROMPT[n : 3 * n]) for n in (2, 30, 70)]
    asked.finish()
    assert waiting.listener.tokens == Images(family).answer(alone := device(D))
    assert all(each.listener.tokens == alone.answer(4, each.prompt) for each in others)


def test_a_failed_encoder_ends_its_request_and_cancels_the_other_images(device, family) -> None:
    asked, images = device(D), Images(family, ready=False)
    images.futures[0].set_exception(ModelError("the encoder is damaged"))
    with pytest.raises(ModelError, match="damaged"):
        images.answer(asked)
    assert images.futures[1].cancelled()
    assert not asked.scheduler.active


@pytest.mark.parametrize("way", ["ranks", "stages"])
def test_several_devices_give_the_same_tokens_if_one_fails(device, family, way, computed) -> None:
    devices = [device(node) for node in (A, B, C)]
    leader = (gathered(devices) if way == "ranks" else routed(devices, CHAIN))[0]
    images = Images(family)
    request = leader.until(images.submit(leader), 4)
    assert leader.calls()[B]
    drain(*devices)
    devices[1].server.close()
    computed.clear()
    leader.finish()
    assert request.stalls.durations_s
    ranks = 3 if way == "ranks" else 1
    assert max(computed.values()) < 64 * ranks, "the images are not prefilled again"
    assert (request.listener.tokens, images.encoded) == (Images(family).answer(device(D)), [0, 1])
