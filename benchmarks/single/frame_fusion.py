"""What fusing a still camera's frames gains and loses, on SmolVLM-256M with one thread.

Each request runs exact, and then with --budget. Times are CPU time to the first token, and the KL
divergence is the mean over the exact answer. The scenes are drawn (lab/models/camera.py):

    car      eight frames in which a car passes
    object   three frames, one of which has a small ball; is its colour named?
    cuts     three frames of different scenes
    pan      three frames of a camera that turns

Exits with status 1 if the mean KL divergence of a scene exceeds the budget.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

import numpy as np
from PIL import ImageChops, ImageDraw

from coeld.engine.core.request import FRAMES_KL, Request
from coeld.engine.serving.bench.measure import TokenCollector, finish, open_local
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import Context
from coeld.store.store import Store, default_store
from coeld.wire.requests import GenerationRequest, Message
from lab.daemons import driver
from lab.engines.held_out import Following
from lab.models.camera import captured, passing_car, street
from lab.models.drawn_images import MODEL

PIXELS_MAX, ANSWER_TOKENS = 400_000, 24
COLOURS = "red", "blue", "yellow", "purple", "orange", "pink"


class Case(NamedTuple):
    frames: list[bytes]
    question: str = "Describe what you see."
    word: str = ""
    """A right answer names this."""


def car(seed: int) -> Case:
    questions = "What moves in these frames, and what color is it?", "Describe what happens."
    return Case(passing_car(seed), questions[seed % 2], "car")


def small_object(seed: int) -> Case:
    """The ball covers less than 1 % of the second or third frame."""
    rng, word = np.random.default_rng(seed), COLOURS[seed % len(COLOURS)]
    scene, (x, y) = street(rng), rng.integers((40, 220), (470, 360)).tolist()
    frames = [scene.copy() for _ in range(3)]
    draw = ImageDraw.Draw(frames[rng.integers(1, 3)])
    draw.ellipse((x - 20, y - 20, x + 20, y + 20), word, "black")
    return Case([captured(each, rng) for each in frames], "What color is the ball?", word)


def cuts(seed: int) -> Case:
    rng = np.random.default_rng(seed)
    return Case([captured(street(rng).rotate(angle), rng) for angle in (0, 180, 90)])


def pan(seed: int) -> Case:
    scene = street(rng := np.random.default_rng(seed))
    return Case([captured(ImageChops.offset(scene, 20 * at, 6 * at), rng) for at in range(3)])


SCENES = {"car": (car, 4), "object": (small_object, 12), "cuts": (cuts, 2), "pan": (pan, 2)}
"""Maps each name to what draws its cases, and to their number."""


class Answers:
    """Answers one case with one budget. The first request computes the prompt for all others."""

    def __init__(self, model: OpenModel, pruner: Pruner, case: Case, kl_budget: float) -> None:
        self._model, self._pruner, self._kl_budget = model, pruner, kl_budget
        images = {str(10**23 + at): frame for at, frame in enumerate(case.frames)}
        turn = Message(role="user", content="".join(images) + case.question)
        ask, began_s = GenerationRequest(messages=(turn,), images=images), time.process_time()
        self.prompt = prompt_for(model.text, ask, Context(4096, "", ""))
        self.following([], 1)
        self.first_token_s = time.process_time() - began_s
        self.tokens, self.predictions = self.following([], ANSWER_TOKENS)
        self.names_word = case.word.lower() in model.text.decode(self.tokens).lower()

    def following(self, tokens: list[int], count: int) -> tuple[list[int], np.ndarray]:
        """Decode these tokens and then the likeliest; return all with their log probabilities."""
        sampler, text = Following(tokens), self._model.text
        request = Request("r", self.prompt.tokens, count, TokenCollector(), sampler=sampler)
        request.images, request.eos_tokens = self.prompt.images, frozenset(text.eos_tokens)
        request.kl_budget, request.cache_prompt = self._kl_budget, True
        self._pruner.apply(request)
        finish(self._model, request)
        return request.tokens[len(request.prompt) :], np.array(sampler.predictions)

    def divergence(self, exact: "Answers") -> float:
        _tokens, own = self.following(exact.tokens, len(exact.predictions))
        return float((np.exp(exact.predictions) * (exact.predictions - own)).sum(-1).mean())


def report(model: OpenModel, pruner: Pruner, name: str, cases: list[Case], budget: float) -> float:
    """Print a row of the table, and return the mean KL divergence."""
    gains, kls, named = [], [], np.zeros(2, int)
    for case in cases:
        exact, fused = (Answers(model, pruner, case, each) for each in (0, budget))
        gains.append(exact.first_token_s / fused.first_token_s)
        kls.append(fused.divergence(exact))
        named += exact.names_word, fused.names_word
        texts = [model.text.decode(each.tokens) for each in (exact, fused)]
        print(f"{fused.prompt.images.fused_patches} patches fused:", texts, file=sys.stderr)
    counts = f"{named[0]}; {named[1]}" if cases[0].word else ""
    cells = len(cases), f"× {median(gains):.2f}", f"{mean(kls):.3f} ({max(kls):.3f})", counts
    print("", name, *cells, "", sep=" | ", flush=True)
    return mean(kls)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run frame_fusion",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--scenes", nargs="+", choices=SCENES, default=[*SCENES])
    parser.add_argument("--budget", type=float, default=FRAMES_KL)
    parser.add_argument("--seed", type=int, default=100, help="of each scene's first case")
    options, store, kls = parser.parse_args(), Store(default_store()), []
    driver.install(MODEL)
    model = open_local(store, store.manifest(MODEL), 1)
    model.text.images.pixels_max = PIXELS_MAX
    print("| scene | cases | first token | KL: mean (largest) | named: exact; fused |")
    print("|---" * 5 + "|")
    with tempfile.TemporaryDirectory() as folder:
        pruner = Pruner(model, Path(folder), lambda _state: None)
        for name in options.scenes:
            draw, count = SCENES[name]
            cases = [draw(options.seed + at) for at in range(count)]
            kls.append(report(model, pruner, name, cases, options.budget))
    return int(max(kls) > options.budget)


if __name__ == "__main__":
    sys.exit(main())
