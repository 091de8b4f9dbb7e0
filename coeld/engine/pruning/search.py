"""Measures pruning schedules, by ordinary requests to the scheduler.

So it works in every layout, also for a model that no single device can hold. The exact model first
answers the prompts of samples.toml greedily. Each schedule that coeld.compression.depth wants to
know about then takes one prefill for each prompt and its answer, and costs the mean KL divergence
of the predictions over those answers.
"""

import tomllib
from collections.abc import Generator, Sequence
from importlib.resources import files
from statistics import mean
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.compression.depth import SchedulePlanner
from coeld.compression.rows import Rows
from coeld.engine.batch import Pruning
from coeld.engine.open_model import OpenModel
from coeld.engine.prompt_images import PromptImages
from coeld.engine.request import TRANSFER_SHARE, FinishReason, Request, Scoring
from coeld.engine.sampler import Sampler, top_tokens
from coeld.engine.text.prompts import prompt_of
from coeld.engine.text.tokenizer import ModelText
from coeld.errors import BadRequest, CoeldError
from coeld.wire.pruning import Schedule, Schedules
from coeld.wire.requests import GenerationRequest, Message

FIRST_TOKENS: Final = 4
LAST_TOKENS: Final = 32
"""So many first and last tokens of a prompt are never pruned: an answer attends to them most."""
LAST_SHARE: Final = 1 / 32
"""Neither is this share at the end of a long prompt, whose question tends to be longer too."""
BUDGETS: Final = 0.005, 0.01, 0.015, 0.02, 0.03, 0.04, 0.05, 0.07, 0.1, 0.15, 0.2
"""Each of these gets a schedule. A request's budget is rounded down to one of them."""
PROMPT_TOKENS_MAX: Final = 512
ANSWER_TOKENS: Final = 64
CONTEXT_TOKENS_MIN: Final = 256
TOP_TOKENS: Final = 256
"""An exact prediction keeps so many tokens apart, and all others count as one."""


def pruning_of(
    text: ModelText,
    prompt: Sequence[int],
    experts: Sequence[int],
    images: PromptImages | None = None,
) -> Pruning:
    """Return the pruning of a prompt by a schedule's counts of experts. Control tokens are never
    pruned: they are attention sinks, so an error in one of them reaches all later tokens."""
    last = max(LAST_TOKENS, int(LAST_SHARE * len(prompt)))
    control = {*text.control.values()}
    marks = (at for at, token in enumerate(prompt) if token in control)
    exact = frozenset(at for at in marks if not (images and images.within(at, 1)))
    return Pruning(FIRST_TOKENS, max(0, len(prompt) - last), bytes(experts), exact)


class TopTokens(NamedTuple):
    """Holds the likeliest next tokens and their probabilities, followed by that of all others."""

    tokens: NDArray[np.int64]
    probabilities: NDArray[np.float64]

    @classmethod
    def of(cls, logits: Rows, tokens: NDArray[np.int64]) -> "TopTokens":
        weights = np.exp(logits - logits.max(), dtype=np.float64)
        own = weights[tokens] / weights.sum()
        return cls(tokens, np.append(own, 1 - own.sum()).clip(1e-12))

    def divergence(self, logits: Rows) -> float:
        """Return the KL divergence of other logits from this prediction, in nats."""
        other = self.of(logits, self.tokens).probabilities
        return max(0.0, float(self.probabilities @ np.log(self.probabilities / other)))


class _Recorder(Sampler):
    """Chooses the likeliest tokens, and keeps their predictions."""

    def __init__(self) -> None:
        super().__init__(top_logprobs=0)
        self.predictions: list[TopTokens] = []

    def choose(self, logits: Rows) -> int:
        tokens = top_tokens(logits, min(TOP_TOKENS, len(logits)))
        self.predictions.append(TopTokens.of(logits, tokens))
        return int(logits.argmax())


class _Sample(NamedTuple):
    prompt: list[int]
    answer: list[int]
    predictions: list[TopTokens]
    """There is one before each token of the answer, and one after it."""


class ScheduleSearch:
    """Hands out one request after another, and listens to them."""

    def __init__(self, model: OpenModel, context_tokens: int) -> None:
        """The model needs routed experts, a tokenizer and a context of CONTEXT_TOKENS_MIN."""
        self._text, shape = model.text, model.manifest.shape
        self._prompt_tokens_max = min(PROMPT_TOKENS_MAX, context_tokens - ANSWER_TOKENS)
        self._chats = _sample_chats()
        layers = range(shape.dense_layers, shape.layers - 1)
        self._planner = SchedulePlanner(layers, shape.top_k // shape.slices)
        self._requests, self._ended = self._run(), 0
        self._error: CoeldError | None = None
        self.schedules: Schedules = ()
        """This is the result."""

    @property
    def percent(self) -> int:
        return min(99, 100 * self._ended // (len(self._chats) * (1 + self._planner.trials)))

    def next_request(self) -> Request | None:
        """Return the request to run after the last has ended, or None when `schedules` is set.
        Raises the CoeldError with which the last has failed."""
        if self._error is not None:
            raise self._error
        return next(self._requests, None)

    def token(self, token: int) -> bool:
        return False

    def done(self, request: Request, reason: FinishReason) -> None:
        self._ended += 1

    def failed(self, request: Request, error: CoeldError) -> None:
        self._error = error

    def _run(self) -> Generator[Request, None, None]:
        planner, samples = self._planner, []
        for turns in self._chats:
            sample = yield from self._answer(turns)
            samples.append(sample)
        while (experts := planner.next_trial()) is not None:
            divergences = []
            for sample in samples:
                divergence = yield from self._score(sample, experts)
                divergences.append(divergence)
            planner.record(divergences)
        self.schedules = tuple(
            Schedule(budget, planner.within(budget * (1 - TRANSFER_SHARE))) for budget in BUDGETS
        )

    def _answer(self, turns: Sequence[str]) -> Generator[Request, None, _Sample]:
        prompt, recorder = _prompt(self._text, turns, self._prompt_tokens_max), _Recorder()
        request = Request("pruning", prompt, ANSWER_TOKENS, self, sampler=recorder)
        request.eos_tokens = frozenset(self._text.eos_tokens)
        yield request
        answer = request.tokens[len(prompt) :][: len(recorder.predictions) - 1]
        return _Sample(prompt, answer, recorder.predictions)

    def _score(self, sample: _Sample, experts: Sequence[int]) -> Generator[Request, None, float]:
        """Return the mean KL divergence over the answer."""
        found: list[float] = []

        def take(rows: Rows) -> None:
            found.extend(map(TopTokens.divergence, sample.predictions[len(found) :], rows))

        request = Scoring("pruning", sample.prompt + sample.answer, 0, self, take=take)
        request.first = len(sample.prompt) - 1
        request.pruning = pruning_of(self._text, sample.prompt, experts)
        yield request
        return mean(found)


def _sample_chats() -> list[list[str]]:
    """Return the turns of each sample. The user has the first."""
    file = files("coeld.engine.pruning") / "samples.toml"
    samples = tomllib.loads(file.read_text("utf-8"))
    return [[prompt] for prompt in samples["prompts"]] + [samples["chat"]]


def _prompt(text: ModelText, turns: Sequence[str], tokens_max: int) -> list[int]:
    """Return a chat's tokens, without their middle if there are too many."""
    messages = tuple(
        Message(role="assistant" if at % 2 else "user", content=turn)
        for at, turn in enumerate(turns)
    )
    ask = GenerationRequest(messages=messages, effort="none")
    try:
        tokens = text.tokens(prompt_of(text, ask))
    except BadRequest:  # there is no chat template, or none that takes a plain question
        tokens = text.encode("\n".join(turns))
    if (excess := len(tokens) - tokens_max) > 0:
        del tokens[tokens_max // 2 : tokens_max // 2 + excess]
    return tokens
