"""Images in a prompt: the tokens and logits of transformers with its own processor."""

from functools import cache
from pathlib import Path

import numpy as np
import pytest

from coeld.engine.core.request import Request
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.vision.clips import Clip, clip_inputs
from coeld.engine.serving.vision.encoder import VisionEncoder
from coeld.engine.serving.vision.images import ImageFile
from coeld.engine.worker.encoder import open_graph
from coeld.importing.encoders.vision_import import VisionImport
from coeld.importing.families import blueprint
from coeld.importing.formats.hf_folder import HfFolder
from coeld.store.store import Store
from lab.models.importing import quiet
from lab.models.tiny_checkpoints import digest
from lab.models.tiny_vision import ENCODERS, IMAGES, PIXELS_MAX, write_seeing
from tests.harness.logits import Recording, difference
from tests.harness.open_models import opened
from tests.harness.vision import FLOAT32, add, logits_of, prompt_of

GOLDEN = Path(__file__).with_name("vision")
pytestmark = pytest.mark.parametrize("family", ENCODERS)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return cache(lambda family: write_seeing(tmp_path_factory.mktemp(family), family))


def test_float32_logits_are_those_of_transformers_also_in_decode(folders, tmp_path, family) -> None:
    golden = np.load(GOLDEN / f"{family}.npz")
    assert digest(folders(family)) == str(golden["digest"])
    add(store := Store(tmp_path), folders(family), *FLOAT32)
    prompt = prompt_of(model := opened(store))
    assert prompt.tokens == golden["prompt"].tolist()
    assert difference(logits_of(model), golden["logits"]) < 1e-4
    sampler = Recording()
    finish(
        model,
        Request("r", prompt.tokens, 8, TokenCollector(), sampler=sampler, images=prompt.images),
    )
    assert difference(np.array(sampler.logits), golden["decoded"]) < 1e-4


def test_an_mmproj_file_is_added_to_an_open_model_which_keeps_its_hash(tmp_path, family) -> None:
    golden, store = np.load(GOLDEN / f"{family}.npz"), Store(tmp_path / "store")
    add(store, write_seeing(tmp_path / "text", family, encoder=False), *FLOAT32)
    model, file = opened(store), tmp_path / "mmproj-f32.gguf"
    assert model.manifest.vision is None
    file.write_bytes(golden["mmproj"].tobytes())
    add(store, file, "--vision", "--bits", "32")
    assert store.manifest("tiny").hash == model.manifest.hash
    model.text.images.pixels_max = PIXELS_MAX[ENCODERS[family]]
    assert difference(logits_of(model), golden["logits"]) < 1e-4


def test_a_clip_gives_the_embeddings_of_the_stored_graph(folders, tmp_path, family) -> None:
    """Its third frame computes some blocks of the first again, and attends to the others."""
    source, store, reserved = HfFolder(folders(family)), Store(tmp_path), []
    with store.lock():
        shape, tokenizer = blueprint(source).shape, source.text("tokenizer.json")
        vision = VisionImport(source, shape, tokenizer, False).run(store, quiet)
    encoder, stored = VisionEncoder(store), open_graph(store.blob_path(vision.graph), prepack=False)
    encoder.make_room = lambda: reserved.append(encoder.bytes)
    pixels = ImageFile(IMAGES[0], vision, 10**6, encoder.worker).tile(0)
    one, two = (Clip.of(each, vision.tower.step) for each in (pixels, ~pixels))
    first, second = (
        stored.run(None, {name: inputs[name] for name in ("patches", "positions")})[0]
        for inputs in (clip_inputs(vision.tower, one), clip_inputs(vision.tower, two))
    )
    assert np.array_equal(encoder.encode(vision, one), first)
    count, third = len(one.blocks), one.frames.copy()
    third.flat[[1, 3]] = 2 * count, 2 * count + 1
    blocks = np.concatenate([one.blocks, two.blocks, one.blocks[[1, 3]]])
    clip = Clip(blocks, np.concatenate([one.frames, two.frames + count, third, one.frames]))
    assert (
        difference(encoder.encode(vision, clip), np.vstack([first, second, first[[1, 3]]])) < 1e-5
    )
    assert reserved[1] > reserved[0] == encoder.bytes == vision.bytes


def test_int8_embeddings_are_close_to_those_in_float32(folders, tmp_path, family) -> None:
    source, store, found = HfFolder(folders(family)), Store(tmp_path), []
    shape, tokenizer = blueprint(source).shape, source.text("tokenizer.json")
    encoder = VisionEncoder(store)
    for quantized in (False, True):
        with store.lock():
            vision = VisionImport(source, shape, tokenizer, quantized).run(store, quiet)
        pixels = ImageFile(IMAGES[0], vision, 10**6, encoder.worker).tile(0)
        found.append(encoder.encode(vision, Clip.of(pixels, vision.tower.step)))
    print(error := np.linalg.norm(found[1] - found[0]) / np.linalg.norm(found[0]))
    assert error < 0.04
