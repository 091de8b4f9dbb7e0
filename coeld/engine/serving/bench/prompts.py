"""Provides prompts for `coeld bench` where the speed depends on the tokens: with experts on disk.

Random tokens lead a model into a loop that needs few experts. Each of these prompts ends in the
beginning of a text on another subject, which the model continues as it would an answer.
"""

from collections.abc import Callable
from itertools import cycle, islice
from typing import Final

import numpy as np

from coeld.engine.core.sampler import Sampling
from coeld.engine.serving.text.tokenizer import ModelText

AS_ANSWERS: Final = Sampling(temperature=0.8, top_k=40, top_p=0.95, min_p=0.05, seed=0)
OPENINGS: Final = (
    "To grow tomatoes on a balcony, choose deep pots and a sunny wall. In spring,",
    "The Roman Republic fell for several reasons, and historians still argue about them. First,",
    "A hash table finds a key in constant time on average. This works because",
    "The lighthouse keeper had not seen a ship for weeks when, one foggy morning,",
    "When a central bank raises its interest rate, households feel it in many ways:",
    "Vaccines train the immune system without causing the disease. After an injection,",
    "For three days in Lisbon on a small budget, we suggest the following plan:",
    "A good lentil soup needs patience and a few spices. Begin by",
    "Stars much heavier than the Sun end their lives violently. Once the core",
    "Dear Ms Okafor, thank you for your letter about the broken heating. We have",
    "Jazz grew out of blues and ragtime in New Orleans. By the 1920s,",
    "If a bicycle chain skips under load, there are a few things to check:",
)


def real_prompts(text: ModelText, run: int, streams: int, length: int) -> list[list[int]]:
    """Return different prompts for each run, or random tokens if the model has no tokenizer."""
    if text.manifest.tokenizer is None:
        random = np.random.default_rng(run).integers(
            0, text.manifest.shape.vocab, (streams, length)
        )
        return [row.tolist() for row in random]
    return [real_prompt(text.tokens, run * streams + stream, length) for stream in range(streams)]


def real_prompt(encode: Callable[[str], list[int]], number: int, length: int) -> list[int]:
    """Return `length` tokens that end in one opening, after as many of the others as fit."""
    last = number % len(OPENINGS) + 1
    tokens = encode("".join(f"\n\n{one}" for one in OPENINGS[last:] + OPENINGS[:last]))
    return [*islice(cycle(reversed(tokens)), length)][::-1]
