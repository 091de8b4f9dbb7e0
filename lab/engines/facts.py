"""Counts how often a model finds one field in a long prompt.

The answer is given up to that field, and is right if the field's tokens are then the likeliest.
The questions about one text share it in the prefix cache.
"""

from typing import NamedTuple

import numpy as np

from coeld.engine.core.request import Request, Scoring
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.wire.requests import Tool
from lab.engines.held_out import chat

ROOMS = "kitchen", "attic", "garage", "hall", "study", "porch", "cellar", "office", "nursery"
THINGS = "lamp", "fan", "heater", "blind", "speaker", "camera", "lock", "socket"


class Fact(NamedTuple):
    question: str
    opening: str
    """The answer begins with this, and `value` has to follow."""
    value: str
    tools: tuple[Tool, ...] = ()


def right_answers(model: OpenModel, pruner: Pruner, facts: list[Fact], budget: float) -> list[bool]:
    requests, values, logits = [], [], []
    for fact in facts:
        prompt = chat(model.text, fact.question, fact.tools)
        pruner.apply(asked := Request("r", prompt, 1, TokenCollector(), kl_budget=budget))
        given, value = prompt + model.text.tokens(fact.opening), model.text.tokens(fact.value)
        request = Scoring("r", given + value[:-1], 0, TokenCollector(), first=len(given) - 1)
        request.kl_budget, request.pruning, request.cache_prompt = budget, asked.pruning, True
        logits.append(rows := [])
        request.take = rows.extend
        requests.append(request)
        values.append(value)
    finish(model, requests[0])
    for at in range(1, len(requests), 8):
        finish(model, *requests[at : at + 8])
    pairs = zip(logits, values, strict=True)
    return [np.argmax(rows, axis=-1).tolist() == value for rows, value in pairs]
