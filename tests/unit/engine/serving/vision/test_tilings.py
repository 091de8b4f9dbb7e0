"""Gemma 4 gets the largest budget that the setting and its kind of attention allow."""

import json

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.core.request import Request
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import Context
from coeld.engine.serving.vision.tilings import tiling_of
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.store.store import Store
from coeld.store.vision import IMAGE_TOKEN, Tower
from coeld.wire.requests import GenerationRequest, Message
from lab.models.rewriting import rewrite, tensors_in
from lab.models.tiny_vision import PROCESSORS, image_file, write_seeing
from tests.harness.open_models import opened
from tests.harness.towers import E2B
from tests.harness.vision import MARKS, add

TABLE = "model.vision_tower.patch_embedder.position_embedding_table"


@pytest.mark.parametrize(
    ("tower", "pixels_max", "tokens"),
    [
        (E2B, 400_000, 120),
        (E2B, 1_290_239, 264),
        (E2B, 1_290_240, 527),
        (E2B, 2_580_480, 1100),
        (E2B, 1 << 22, 1100),
        (replace(E2B, bidirectional=True), 1 << 22, 264),
        (replace(E2B, bidirectional=True, pixels_max=2_580_480), 1 << 22, 264),
        (replace(E2B, pixels_max=322_560), 1 << 22, 120),
    ],
)
def test_the_tokens_of_a_screenshot(tower: Tower, pixels_max: int, tokens: int) -> None:
    markup = tiling_of(tower, (1920, 1080), pixels_max).markup
    assert markup.count(IMAGE_TOKEN["gemma4"]) == tokens


@pytest.fixture(scope="module")
def gemma(request, tmp_path_factory) -> OpenModel:
    """Has the real models' budget, and position tables as long as theirs."""
    folder = write_seeing(tmp_path_factory.mktemp("source"), request.param)
    processor = PROCESSORS["gemma4"] | {"max_soft_tokens": 280}
    (folder / "preprocessor_config.json").write_text(json.dumps(processor))
    tensors = tensors_in(folder)
    rewrite(folder, tensors | {TABLE: np.tile(tensors[TABLE], (1, 160, 1))})
    add(store := Store(tmp_path_factory.mktemp("store")), folder)
    return opened(store)


@pytest.mark.parametrize("gemma", ["gemma4_edge"], indirect=True)
@pytest.mark.parametrize(("size", "tokens"), [((192, 108), 1100), ((200, 1), 946)])
def test_an_image_that_is_read_causally_spans_several_batches(gemma, size, tokens: int) -> None:
    question = Message(role="user", content=MARKS[0])
    ask = GenerationRequest(messages=(question,), images={MARKS[0]: image_file(*size)})
    prompt = prompt_for(gemma.text, ask, Context(4096, "", ""))
    (image_token,) = gemma.text.ids_of([IMAGE_TOKEN["gemma4"]])
    assert prompt.tokens.count(image_token) == tokens > BATCH_TOKENS_MAX
    request = Request("r", prompt.tokens, 2, TokenCollector(), images=prompt.images)
    finish(gemma, request)
    assert request.generated == 2


@pytest.mark.parametrize(
    ("gemma", "limit"), [("gemma4", "40,320"), ("gemma4_edge", "161,280")], indirect=["gemma"]
)
def test_a_setting_beyond_the_models_limit_is_logged(gemma, limit, monkeypatch, caplog) -> None:
    for pixels_max in int(limit.replace(",", "")), 200_000:
        monkeypatch.setattr(gemma.text.images, "pixels_max", pixels_max)
        gemma.text.images.warn_of_limit()
    (message,) = caplog.messages
    assert f"at most {limit} pixels" in message
    assert "engine.image_pixels_max is 200,000" in message
