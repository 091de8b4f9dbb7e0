"""Measures what a KL budget costs on prompts that the search for pruning schedules has not seen.

The exact model answers each prompt greedily. A request with a budget is then made to decode the
same tokens, and the KL divergence of its predictions is averaged over the answer.
"""

import inspect
import shlex
import textwrap
from collections.abc import Iterator
from itertools import cycle, product
from random import Random
from typing import NamedTuple

import numpy as np

from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Sampler
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.wire.requests import GenerationRequest, Message, Tool

ANSWER_TOKENS, PROMPT_TOKENS, LOOKUP_TOKENS = 64, 512, 4000
TOOLS = {
    "get_forecast": ("Get the weather forecast for a city", "city", "date"),
    "set_thermostat": ("Set the temperature of a room", "room", "celsius"),
    "create_event": ("Add an event to the calendar", "title", "date", "place"),
    "convert_currency": ("Convert an amount of money", "amount", "source", "target"),
}
ERRANDS = (
    "Put the dentist in my calendar for 3 June, at Mill Road 12, and get Oslo's weather that day.",
    "How much are 250 Swiss francs in yen? And make the nursery 21 degrees warm.",
    "We fly to Nairobi on 9 August. Will it rain, and what are 80 euros in Kenyan shillings?",
)
CHATS = (
    """My tomato plants have yellow leaves.
    Is it the lower leaves or the new ones, and how often do you water?
    The lower ones. Every evening, a little.
    Frequent shallow watering washes nitrogen out. Do they grow in pots?
    Yes, in ten litres each, on a balcony that faces south.
    That is small for tomatoes. When did you last feed them?
    Never. The soil was new in April.
    Potting soil feeds a plant for about six weeks.
    Some fruit is also black at the bottom.
    That is blossom end rot, which comes from uneven watering.
    I will be away for nine days in July.
    Then you need a drip system or a neighbour.
    All right, I can go to the garden centre on Saturday. Tell me what to buy there, and why.""",
    """I want to run ten kilometres in the autumn.
    How far can you run today, and how often do you train?
    About three kilometres, twice a week.
    Then twelve weeks are enough. Does anything hurt?
    My left knee, when I run downhill.
    Keep to flat ground for now, and strengthen your hips.
    I work late on Mondays and Thursdays.
    Tuesday, Friday and Sunday would suit you, with the long run on Sunday.
    My shoes are five years old.
    Their cushioning is worn out, so replace them first.
    I would like to finish in under seventy minutes.
    That is seven minutes a kilometre, which is realistic.
    Good, then I will sign up for the race tonight. What should my first two weeks look like?""",
    """Our Wi-Fi keeps dropping in the bedroom.
    Where is the router, and what lies between the two?
    In the cellar, below two concrete floors.
    Concrete blocks most of the signal. Are there network cables in the walls?
    No, only an old television cable.
    MoCA adapters can carry a network over that.
    A repeater on the stairs did not help.
    It only repeats the weak signal that it gets.
    We rent the house, so I cannot drill.
    Neither MoCA nor powerline adapters need any holes.
    I can spend about 150 euros.
    That buys two adapters and a simple access point.
    My wife will ask why we need yet more boxes in the house. How do I explain the plan to her?""",
)
"""Each line is a turn, and the user has the first."""


class Reference(NamedTuple):
    """Holds a prompt, the exact model's answer, and its log probabilities for each token."""

    kind: str
    prompt: list[int]
    answer: list[int]
    predictions: np.ndarray


class Following(Sampler):
    """Records each prediction, and chooses the given tokens, or else the likeliest."""

    def __init__(self, tokens: list[int]) -> None:
        super().__init__(top_logprobs=0)
        self._tokens, self.predictions = iter(tokens), []

    def choose(self, logits: np.ndarray) -> int:
        shifted = logits - logits.max()
        self.predictions.append(shifted - np.log(np.exp(shifted).sum()))
        return next(self._tokens, int(logits.argmax()))


def chat(text: ModelText, content: str, tools: tuple[Tool, ...] = ()) -> list[int]:
    ask = GenerationRequest(messages=(Message(role="user", content=content),), tools=tools)
    return text.tokens(prompt_of(text, ask))


def conversation(text: ModelText, lines: str) -> list[int]:
    turns = zip(cycle(("user", "assistant")), lines.splitlines())
    messages = tuple(Message(role=role, content=line.strip()) for role, line in turns)
    return text.tokens(prompt_of(text, GenerationRequest(messages=messages)))


def lookup(text: ModelText, seed: int) -> list[int]:
    """Return a list of devices of about LOOKUP_TOKENS tokens, and a question for five ids."""
    rng = Random(seed)
    rooms = "kitchen", "attic", "garage", "hall", "study", "porch", "cellar", "office", "nursery"
    things = "lamp", "fan", "heater", "blind", "speaker", "camera", "lock", "socket", "clock"
    names = [*map(" ".join, product(("north", "south", "east", "west"), rooms, things))]
    rng.shuffle(names)
    lines = [f"The {name} has the id {rng.randrange(10_000, 100_000)}." for name in names]
    count = len(lines) * LOOKUP_TOKENS // len(text.tokens("\n".join(lines)))
    asked = ", ".join(f"the {name}" for name in rng.sample(names[:count], 5))
    return chat(text, "\n".join([*lines[:count], f"\nWhat are the ids of {asked}? One a line."]))


def prompts(text: ModelText, prose: str, count: int) -> Iterator[tuple[str, list[int]]]:
    """Yield `count` prompts of each kind, at most three; of the long one half as many."""
    tools = tuple(
        Tool(
            name=name,
            description=description,
            parameters={"type": "object", "properties": {k: {"type": "string"} for k in keys}},
        )
        for name, (description, *keys) in TOOLS.items()
    )
    sources = textwrap.TextWrapper._wrap_chunks, shlex.shlex.read_token, inspect.getfullargspec
    tasks = "Summarize this text.", "What is this text about? Give details.", "Retell this text."
    for at in range(count):
        page = text.decode(text.tokens(prose[len(prose) * at // count :][:8000])[:PROMPT_TOKENS])
        yield "prose", chat(text, f"{page}\n\n{tasks[at]}")
        yield "code", text.encode(inspect.getsource(sources[at]))[:PROMPT_TOKENS]
        yield "tool calls", chat(text, ERRANDS[at], tools)
        yield "chat", conversation(text, CHATS[at])
    for seed in range(-(-count // 2)):
        yield "lookup", lookup(text, seed)


def reference_for(
    model: OpenModel, kind: str, prompt: list[int], cached: bool = False
) -> Reference:
    sampler = Following([])
    request = Request("r", prompt, ANSWER_TOKENS, TokenCollector(), sampler=sampler)
    request.eos_tokens, request.cache_prompt = frozenset(model.text.eos_tokens), cached
    finish(model, request)
    return Reference(kind, prompt, request.tokens[len(prompt) :], np.array(sampler.predictions))


def references(model: OpenModel, prose: str, count: int) -> list[Reference]:
    return [reference_for(model, *each) for each in prompts(model.text, prose, count)]


def divergence(
    model: OpenModel, pruner: Pruner, reference: Reference, kl_budget: float, cached: bool = False
) -> float:
    """Return the mean KL divergence over the answer, in nats."""
    sampler, exact = Following(reference.answer), reference.predictions
    request = Request("r", reference.prompt, len(exact), TokenCollector(), sampler=sampler)
    request.kl_budget, request.cache_prompt = kl_budget, cached
    pruner.apply(request)
    finish(model, request)
    return float((np.exp(exact) * (exact - sampler.predictions)).sum(-1, dtype=np.float64).mean())
