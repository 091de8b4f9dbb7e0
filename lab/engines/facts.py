"""Counts how often a model finds one field among 60 similar lines, as text or as a tool's argument.

The answer is given up to that field, and is right if the field's tokens are then the likeliest.
The questions about one list share it in the prefix cache. Nothing was tuned on these lists.
"""

from collections.abc import Iterator
from itertools import product
from random import Random
from typing import NamedTuple

import numpy as np

from coeld.engine.core.request import Request, Scoring
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.wire.requests import Tool
from lab.engines.held_out import chat

LINES = 60
ROOMS = "kitchen", "attic", "garage", "hall", "study", "porch", "cellar", "office", "nursery"
THINGS = "lamp", "fan", "heater", "blind", "speaker", "camera", "lock", "socket"
ID = {"type": "object", "properties": {"id": {"type": "string"}}}
TOOLS = (Tool(name="turn_on", description="Turn on the device with this id", parameters=ID),)


class Fact(NamedTuple):
    question: str
    opening: str
    """The answer begins with this, and `value` has to follow."""
    value: str
    tools: tuple[Tool, ...] = ()


def _numbers(rng: Random) -> dict[str, str]:
    names = rng.sample([*map(" ".join, product(ROOMS, THINGS))], LINES)
    return dict(zip(names, map(str, rng.sample(range(1000, 10_000), LINES)), strict=True))


def lookups(seed: int) -> Iterator[Fact]:
    ports = _numbers(rng := Random(f"lookups {seed}"))
    lines = "\n".join(f"{name}: floor {rng.randrange(4)}, port {n}" for name, n in ports.items())
    for name, port in ports.items():
        yield Fact(f"{lines}\n\nWhat is the port of the {name}?", f"The {name} has port ", port)


def tool_arguments(seed: int) -> Iterator[Fact]:
    ids = _numbers(Random(f"tool arguments {seed}"))
    lines = "\n".join(f"- name: {name}\n  id: {n}\n  state: off" for name, n in ids.items())
    for name, value in ids.items():
        call = '[{"name": "turn_on", "arguments": {"id": "'
        yield Fact(f"{lines}\n\nTurn on the {name}.", call, value, TOOLS)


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
