"""Measures pruning schedules, by ordinary requests to the scheduler.

So it works in every layout, also for a model that no single device can hold. The exact model first
answers the prompts of samples.toml greedily. Each schedule that coeld.compression.depth wants to
know about then takes one prefill for each prompt and its answer, and costs the mean KL divergence
of the predictions over those answers. Attention is then measured in the same way on one long prompt
(coeld.compression.attention).
"""

from collections.abc import Generator, Sequence
from statistics import mean
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.compression.attention import (
    EXPERT_BUDGETS,
    LEAVING_MARGIN,
    LENGTH_MARGIN,
    PAGE_PERCENTS,
    expert_loss,
    page_percent,
)
from coeld.compression.depth import Levels, SchedulePlanner, Way
from coeld.compression.rows import Rows
from coeld.engine.core.prompt_images import PromptImages
from coeld.engine.core.request import TRANSFER_SHARE, FinishReason, Request, Scoring
from coeld.engine.core.sampler import Sampler, top_tokens
from coeld.engine.model.batch import Pruning
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.samples import chat_tokens, long_chat, short_chats
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import CoeldError
from coeld.store.shape import Attention, Shape
from coeld.wire.pruning import Schedule, Schedules

METHOD: Final = 3
"""Stored and shipped schedules are used only if they were measured with this version."""
FIRST_TOKENS: Final = 4
LAST_TOKENS: Final = 32
"""So many first and last tokens of a prompt are never pruned: an answer attends to them most."""
LAST_SHARE: Final = 1 / 32
"""Neither is this share at the end of a long prompt, whose question tends to be longer too."""
BUDGETS: Final = 0.005, 0.01, 0.015, 0.02, 0.03, 0.04, 0.05, 0.07, 0.1, 0.15, 0.2
"""Each of these gets a schedule. A request's budget is rounded down to one of them."""
SAMPLE_SHARE: Final = 0.7
"""The worst short sample may lose this share of a budget, because long prompts lose more. With 0.9,
Granite 3.1 1B exceeded its budget by a quarter on 12,000 tokens of prose."""
PROMPT_TOKENS_MAX: Final = 512
ANSWER_TOKENS: Final = 64
CONTEXT_TOKENS_MIN: Final = 256
LONG_CONTEXT_TOKENS: Final = 4096
LONG_ANSWER_TOKENS: Final = 192
"""Attention is measured in a context of that length, of which the answer takes this much."""
TOP_TOKENS: Final = 256
"""An exact prediction keeps so many tokens apart, and all others count as one."""


def has_routed_experts(shape: Shape) -> bool:
    return any(map(shape.routes, range(shape.layers - 1)))


def can_measure_attention(shape: Shape, context_tokens: int) -> bool:
    """Only layers that attend to the whole context are pruned."""
    mixers = map(shape.mixer, range(shape.tail_start - 1))
    is_full = (isinstance(m, Attention) and not (m.window or m.indexer) for m in mixers)
    return context_tokens >= LONG_CONTEXT_TOKENS and any(is_full)


def prunable_layers(shape: Shape) -> dict[Way, Sequence[int]]:
    """Tokens leave only the later half of the layers, and never a recurrent mixer. With several
    residual streams none leaves, because each rank gets the outputs of only some tokens.

    Rounding is measured on the sums, and also applies to the rows between pipeline stages. Sums
    that are normed afterwards tolerate far more of it than those rows, so they get none."""
    layers = range(shape.layers - 1)
    batches = () if shape.streams else layers[len(layers) // 2 :]
    return {
        Way.EXPERTS: [*filter(shape.routes, layers)],
        Way.MIXER_ROWS: [at for at in batches if isinstance(shape.mixer(at), Attention)],
        Way.EXPERT_ROWS: batches,
        Way.ROUNDING: () if shape.post_norms else layers,
    }


def pruning_of(
    text: ModelText,
    prompt: Sequence[int],
    levels: Levels,
    percent: int = 0,
    images: PromptImages | None = None,
) -> Pruning:
    """Return the pruning of a prompt by a schedule. Control tokens are never pruned: they are
    attention sinks, so an error in one of them reaches all later tokens."""
    last = max(LAST_TOKENS, int(LAST_SHARE * len(prompt)))
    control = {*text.control.values()}
    marks = (at for at, token in enumerate(prompt) if token in control)
    exact = frozenset(at for at in marks if not (images and images.within(at, 1)))
    experts, mixer_percents, expert_percents, rounding = map(bytes, levels)
    span = FIRST_TOKENS, max(0, len(prompt) - last)
    return Pruning(*span, experts, exact, percent, mixer_percents, expert_percents, rounding)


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

    def __init__(self, model: OpenModel, context_tokens: int, known: Schedules = ()) -> None:
        """Measures the experts, or else the attention: if the model has no routed experts, or their
        schedules are `known`. It needs a tokenizer and a context of CONTEXT_TOKENS_MIN."""
        self._text, shape = model.text, model.manifest.shape
        if known or not has_routed_experts(shape):
            self._requests = self._measure_attention(known)
        else:
            self._requests = self._measure_experts(shape, context_tokens)
        self._ended, self._planned = 0, 1
        self._error: CoeldError | None = None
        self.schedules: Schedules = ()
        """This is the result."""

    @property
    def percent(self) -> int:
        return min(99, 100 * self._ended // self._planned)

    def next_request(self) -> Request | None:
        """Return the request to run after the last has ended, or None when `schedules` is set.
        A cancelled one is repeated. Raises the CoeldError with which the last has failed."""
        if self._error is not None:
            raise self._error
        if request := next(self._requests, None):
            request.optional = True
        return request

    def token(self, token: int) -> bool:
        return False

    def done(self, request: Request, reason: FinishReason) -> None:
        self._ended += 1

    def failed(self, request: Request, error: CoeldError) -> None:
        self._error = error

    def _measure_experts(self, shape: Shape, context_tokens: int) -> Generator[Request, None, None]:
        top_k, chats, samples = shape.top_k // shape.slices, short_chats(), []
        planner = SchedulePlanner(shape.layers - 1, top_k, prunable_layers(shape))
        self._planned = len(chats) * (1 + planner.trials)
        tokens_max = min(PROMPT_TOKENS_MAX, context_tokens - ANSWER_TOKENS)
        for turns in chats:
            sample = yield from self._answer(turns, tokens_max, ANSWER_TOKENS)
            samples.append(sample)
        while (levels := planner.next_trial()) is not None:
            divergences = []
            for sample in samples:
                divergence = yield from self._score(sample, levels)
                divergences.append(divergence)
            planner.record(divergences)
        for budget in BUDGETS:
            experts, *row_tables = planner.within(budget * SAMPLE_SHARE)
            self.schedules += (Schedule(budget, experts, None, *row_tables),)

    def _measure_attention(self, known: Schedules) -> Generator[Request, None, None]:
        tried = [each for each in known if each.kl_budget in EXPERT_BUDGETS]
        self._planned = 1 + len(PAGE_PERCENTS) + len(tried)
        tokens_max = LONG_CONTEXT_TOKENS - LONG_ANSWER_TOKENS
        sample = yield from self._answer(long_chat(), tokens_max, LONG_ANSWER_TOKENS)
        page_kls, expert_kls = {}, {}
        for percent in PAGE_PERCENTS:
            page_kls[percent] = yield from self._score(sample, Levels(), percent)
        for schedule in tried:
            levels = Levels(schedule.experts, *schedule.row_tables)
            expert_kls[schedule.kl_budget] = yield from self._score(sample, levels)
        percent = PAGE_PERCENTS[-1]  # no budget gets more than a larger one
        for schedule in reversed(known or [Schedule(budget, ()) for budget in BUDGETS]):
            budget = schedule.kl_budget
            usable, spent = budget * (1 - TRANSFER_SHARE), expert_loss(budget, expert_kls)
            margin = LEAVING_MARGIN if any(schedule.mixer_percents) else LENGTH_MARGIN
            percent = min(percent, page_percent(usable, spent, page_kls, margin))
            self.schedules = (schedule._replace(page_percent=percent), *self.schedules)

    def _answer(
        self, turns: Sequence[str], prompt_tokens_max: int, answer_tokens: int
    ) -> Generator[Request, None, _Sample]:
        prompt = chat_tokens(self._text, turns, prompt_tokens_max)
        while True:
            recorder = _Recorder()
            request = Request("pruning", prompt, answer_tokens, self, sampler=recorder)
            request.eos_tokens = frozenset(self._text.eos_tokens)
            yield request
            if not request.cancelled.is_set():
                answer = request.tokens[len(prompt) :][: len(recorder.predictions) - 1]
                return _Sample(prompt, answer, recorder.predictions)

    def _score(
        self, sample: _Sample, levels: Levels, percent: int = 0
    ) -> Generator[Request, None, float]:
        """Return the mean KL divergence over the answer."""
        found: list[float] = []
        pruning = pruning_of(self._text, sample.prompt, levels, percent)

        def take(rows: Rows) -> None:
            found.extend(map(TopTokens.divergence, sample.predictions[len(found) :], rows))

        while True:
            found.clear()
            request = Scoring("pruning", sample.prompt + sample.answer, 0, self, take=take)
            request.first = len(sample.prompt) - 1
            request.pruning = pruning._replace(simulated=True)
            yield request
            if not request.cancelled.is_set():
                return mean(found)
