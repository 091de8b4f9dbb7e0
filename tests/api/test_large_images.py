"""A real daemon sizes a large image by its budget, by the request and by the setting."""

import json
from base64 import b64encode

import pytest

from coeld.store.store import Store
from lab.daemons.agents import Daemon, running, serving
from lab.models.tiny_vision import PROCESSORS, image_file, write_seeing
from tests.harness.vision import add

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
OWN_TOKENS, SMALL_TOKENS = 128 * 64, 111 * 55
"""The image has 1024 × 512 pixels, and a token 8 × 8."""


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    source = write_seeing(tmp_path_factory.mktemp("source"), "qwen3_5")
    processor = PROCESSORS["qwen3_5"] | {"size": {"shortest_edge": 256, "longest_edge": 1 << 24}}
    (source / "preprocessor_config.json").write_text(json.dumps(processor))
    config = json.loads((source / "config.json").read_text())
    config["text_config"]["max_position_embeddings"] = 1 << 15
    (source / "config.json").write_text(json.dumps(config))
    add(made := Store(tmp_path_factory.mktemp("store")), source)
    return made


@pytest.mark.parametrize(
    ("budget_mb", "setting", "tokens", "is_said"),
    [(600, 0, OWN_TOKENS, False), (60, 0, SMALL_TOKENS, True), (60, 400_000, SMALL_TOKENS, False)],
)
def test_the_size_and_the_verdict(store, tmp_path, budget_mb, setting, tokens, is_said) -> None:
    url = f"data:image/png;base64,{b64encode(image_file(1024, 512)).decode()}"
    settings = {"memory": {"budget_mb": budget_mb}, "engine": {"image_pixels_max": setting}}
    with running(device := Daemon(tmp_path, store.root, **settings)):
        verdict = device.wait(serving)["verdict"]
        assert verdict["state"] == "ready"
        assert ("reduced resolution" in verdict["summary"]) == is_said
        for detail, expected in ("auto", tokens), ("low", SMALL_TOKENS):
            image = {"type": "image_url", "image_url": {"url": url, "detail": detail}}
            body = {"messages": [{"role": "user", "content": [image]}]}
            prompt = device.request("POST", "/apply-template", body)[1]["prompt"]
            assert prompt.count("<|image_pad|>") == expected
