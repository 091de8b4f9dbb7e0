"""Imports a tiny vision model, and scores a prompt with two images."""

from pathlib import Path

import numpy as np

from coeld.engine.core.request import Scoring
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import Context
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.requests import GenerationRequest, Message
from lab.models.tiny_vision import IMAGES, TEXTS

MARKS = "1" * 24, "2" * 24
FLOAT32 = "--bits", "32", "--trunk-bits", "32"
STRIDE = 4


def add(store: Store, source: Path, *options: str) -> None:
    assert (
        main(["model", "add", str(source), "--name", "tiny", "--store", str(store.root), *options])
        == 0
    )


def prompt_of(model: OpenModel):
    content = TEXTS[0] + MARKS[0] + TEXTS[1] + MARKS[1] + TEXTS[2]
    ask = GenerationRequest(
        messages=(Message(role="user", content=content),),
        images=dict(zip(MARKS, IMAGES, strict=True)),
    )
    return prompt_for(model.text, ask, Context(4096, "", ""))


def logits_of(model: OpenModel) -> np.ndarray:
    prompt, chunks = prompt_of(model), []
    finish(
        model,
        Scoring("s", prompt.tokens, 0, TokenCollector(), images=prompt.images, take=chunks.append),
    )
    return np.concatenate(chunks)[::STRIDE]
