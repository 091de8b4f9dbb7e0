"""Chooses a token from logits: greedily, or by temperature, top-k, top-p and min-p. It is pure
given its generator.

Order as in vLLM and transformers: penalties, biases, what a given form forbids; temperature, then
top-k, then top-p on what is left. Min-p compares with the likeliest token, so its place does not
matter. With `temperature_last`, the order is llama.cpp's.
"""

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.core.repetition import RepetitionGuard
from coeld.engine.model.batch import DRAFT_CANDIDATES, DRAFT_TOKENS_MAX, LogitFloor

SEED_MASK: Final = (1 << 64) - 1
GREEDY_BELOW: Final = 1e-6
"""Temperatures below are greedy: the next smaller logit would hardly ever be drawn."""
CERTAIN_LOGIT: Final = 100.0
"""Among logits of 0, this one stands for a token that the model clearly wants."""
CANDIDATES: Final = 1024
"""This many of the likeliest tokens are tried first, unless top-k sets a number."""
BLOCK: Final = 32
"""The largest logit in each block of this many is found first."""
RECHECK_TOKENS: Final = 160
"""A loop that is allowed to go on is judged again after this many tokens."""
TINY: Final = 5e-324
"""This is the smallest share: rounding must not lead to a token without weight."""
SUMMED_TOGETHER: Final = 256
"""This many tokens are summed together: sorting all takes longer than a small model's layers."""


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sets how a token is chosen.

    A new option has a default that changes nothing. Apply a filter in `choose`, and a penalty in
    `Sampler._adjusted` and `adjusts`. Ranks return only the `Sampler.top` largest logits, so that
    must be 0 if it needs all. Its value comes from the `GenerationRequest` field of the same name:
    add that beside `min_p` in agent/api/openai/request.py, and remove it from unsupported.py.
    """

    temperature: float = 0.0
    """0 is greedy: the likeliest token, the lowest id among equals."""
    top_p: float = 1.0
    """Keeps the smallest set of likeliest tokens whose probability reaches this; 1 keeps all."""
    top_k: int = 0
    """Keeps only this many likeliest tokens; 0 keeps all."""
    seed: int | None = None
    """Equal seeds give equal draws; only their lowest 64 bits count. None draws a new seed."""

    min_p: float = 0.0
    """Keeps only tokens whose probability is at least this share of the likeliest one's."""
    temperature_last: bool = False
    """Top-p and min-p see the probabilities before the temperature is applied."""
    repetition_penalty: float = 1.0
    """The logits of earlier tokens are divided by this, or multiplied if they are negative."""
    frequency_penalty: float = 0.0
    """This is subtracted for each time that a token is in the answer."""
    presence_penalty: float = 0.0
    """This is subtracted once if a token is in the answer."""
    penalty_window: int | None = None
    """All three penalties count so many of the last tokens of prompt and answer, as in llama.cpp.
    None, as in vLLM: the repetition penalty counts all of them, the others the answer alone."""
    logit_bias: Mapping[int, float] = field(default_factory=dict)

    @property
    def penalties(self) -> tuple[float, float, float]:
        """Positive ones lower the logits of tokens that were there before."""
        return self.frequency_penalty, self.presence_penalty, self.repetition_penalty - 1

    @property
    def adjusts(self) -> bool:
        """Return whether logits are changed before a token is drawn."""
        return any(self.penalties) or bool(self.logit_bias)

    @property
    def kept(self) -> int:
        """Return among how many of the likeliest tokens one is drawn; 0 sets no limit."""
        return 1 if self.temperature < GREEDY_BELOW else self.top_k

    def generator(self) -> "np.random.Generator":
        # numpy takes no negative ones
        return np.random.default_rng(None if self.seed is None else self.seed & SEED_MASK)


def choose(
    logits: NDArray[np.float32], sampling: Sampling, generator: "np.random.Generator"
) -> int:
    """Return the next token for logits (V,)."""
    if sampling.temperature < GREEDY_BELOW:
        return int(logits.argmax())
    filtering = replace(sampling, temperature=1.0) if sampling.temperature_last else sampling
    tokens = None if sampling.top_k == 0 and sampling.top_p >= 1 else _likely(logits, filtering)
    candidates = logits if tokens is None else logits[tokens]
    weights = _weights(candidates, sampling)
    if sampling.min_p:
        shares = _weights(candidates, filtering) if sampling.temperature_last else weights
        weights[shares < sampling.min_p] = 0
    place = _place(weights, 1 - generator.random())
    return place if tokens is None else int(tokens[place])


def _likely(logits: NDArray[np.float32], sampling: Sampling) -> NDArray[np.int64]:
    """Return what top-k and top-p leave."""
    ordered, share = _largest(logits, sampling.top_k or CANDIDATES), sampling.top_p
    if sampling.top_k == 0:
        share *= _sum(_weights(logits, sampling)) / _sum(_weights(ordered, sampling))
        if share > 1:
            ordered, share = _largest(logits, len(logits)), sampling.top_p
    return top_tokens(logits, _place(_weights(ordered, sampling), share) + 1, ordered)


def top_tokens(logits: Rows, count: int, ordered: Rows | None = None) -> NDArray[np.int64]:
    """Return the tokens that top-k leaves, by id. `ordered` has the largest logits, if they are
    known."""
    least = (_largest(logits, count) if ordered is None else ordered)[count - 1]
    tokens = np.flatnonzero(logits >= least)
    if len(tokens) > count:  # of equals those with the lowest ids
        equal = np.flatnonzero(logits[tokens] == least)
        tokens = np.delete(tokens, equal[count - len(tokens) :])
    return tokens


def _weights(logits: NDArray[np.float32], sampling: Sampling) -> NDArray[np.float32]:
    """Return their probabilities, but for a common factor: 1 for the largest."""
    with np.errstate(over="ignore"):  # to minus infinity: never drawn
        found: NDArray[np.float32] = logits - logits.max()
        found /= sampling.temperature
    np.exp(found, out=found)
    return found


def _largest(logits: NDArray[np.float32], count: int) -> NDArray[np.float32]:
    """Return the `count` largest logits, in descending order. The maxima of blocks give a threshold
    that leaves few to sort."""
    blocks = len(logits) // BLOCK
    if count < blocks:
        highest = logits[: blocks * BLOCK].reshape(BLOCK, blocks).max(0)
        logits = logits[logits >= np.partition(highest, -count)[-count]]
    return np.sort(logits)[::-1][:count]


def _sum(weights: NDArray[np.float32]) -> float:
    return float(weights.sum(dtype=np.float64))


def _place(weights: NDArray[np.floating], share: float) -> int:
    """Return the first index up to which the weights reach this share (above 0) of their sum; never
    one without weight. Among many weights, a block is found first."""
    if len(weights) <= SUMMED_TOGETHER:
        reached = weights.cumsum(dtype=np.float64)
        return int(np.searchsorted(reached, share * reached[-1]))
    sums = np.add.reduceat(weights, np.arange(0, len(weights), SUMMED_TOGETHER), dtype=np.float64)
    reached = sums.cumsum()
    at = int(np.searchsorted(reached, share * reached[-1]))
    left = share * reached[-1] - (reached[at] - sums[at])
    first = SUMMED_TOGETHER * at
    return first + _place(
        weights[first : first + SUMMED_TOGETHER], min(max(left / sums[at], TINY), 1.0)
    )


class GrammarMask(Protocol):
    """Decides what may come next in an answer of a given form."""

    def forbid(self, logits: NDArray[np.float32], raw: NDArray[np.float32]) -> None:
        """Make what may not come next minus infinity. `raw` has the model's own logits."""
        ...

    def add(self, token: int) -> bool:
        """Take the chosen token, and return whether the answer is complete."""
        ...

    def forced(self) -> list[int]:
        """Return the next tokens, as far as the form leaves no choice."""
        ...

    def allowed(self, tokens: list[int]) -> int:
        """Return how many of these tokens may come next."""
        ...

    def bounds(self, passage: list[int]) -> bool:
        """Return whether the form sets a minimum or a maximum on further repetitions of these
        tokens."""
        ...


class TokenBudget(Protocol):
    """Dictates some tokens of an answer, such as those that close its reasoning."""

    is_reached: bool

    def forced(self, rules: GrammarMask | None) -> int | None:
        """Return the next token, or None if the model chooses it."""
        ...

    def add(self, token: int) -> None:
        """Count the next token."""
        ...

    def exhaust(self) -> bool:
        """Give up what is left. Returns False if the present token does not count against it."""
        ...


class Likely(NamedTuple):
    """Pairs a token with the natural logarithm of its probability."""

    token: int
    logprob: float


class Sampler:
    """Chooses the tokens of one answer, in the scheduler's thread."""

    def __init__(
        self,
        sampling: Sampling | None = None,
        prompt: Sequence[int] = (),
        *,
        rules: GrammarMask | None = None,
        top_logprobs: int | None = None,
        guard: RepetitionGuard | None = None,
        budget: TokenBudget | None = None,
    ) -> None:
        """`likely` lists the `top_logprobs` likeliest tokens beside the chosen one. Without a
        `guard`, the answer goes on even if it repeats itself."""
        self.sampling = sampling or Sampling()
        self._generator = self.sampling.generator()
        self._seen = np.unique(np.asarray(prompt, np.int64))
        """Holds the tokens of prompt and answer, each once; without penalties, of the prompt."""
        self._answered = np.empty(0, np.int64)
        """With penalties and without a window, this holds the keys of `_counts`."""
        self._penalizes = any(self.sampling.penalties)
        self._counts: Counter[int] = Counter()
        """Counts the tokens in the penalty window or, without one, those in the answer."""
        self._window: deque[int] = deque()
        if self.sampling.penalty_window:
            for token in prompt[-self.sampling.penalty_window :]:
                self._count(token)
        self.rules, self._top_logprobs = rules, top_logprobs
        self._guard, self.budget = guard, budget
        self._unchecked_tokens, self._was_bounded = 0, False
        self.complete = False
        """Nothing may follow."""
        self.repeats = False
        """The answer only repeats itself, and must be cut off."""
        self.likely: tuple[Likely, ...] = ()
        """Holds the last token, then the likeliest in its place, by the model's own logits."""

    @property
    def top(self) -> int:
        """Return how many of the largest logits decide the next token; 0: all may. Each token whose
        logit is lowered may let one more in. So may each token of a draft, for the rows after
        it."""
        sampling = self.sampling
        raises = min(sampling.penalties) < 0 or max(sampling.logit_bias.values(), default=0) > 0
        if self.rules is not None or self._top_logprobs is not None or raises or not sampling.kept:
            return 0
        lowered = len(sampling.logit_bias)
        if self._penalizes:
            seen = len(self._counts) if sampling.repetition_penalty == 1 else len(self._seen)
            lowered += min(seen, sampling.penalty_window or seen) + DRAFT_TOKENS_MAX
        return sampling.kept + lowered

    @property
    def floor(self) -> LogitFloor:
        """Return a second bound, which does not grow with the answer. It holds unless `top` is 0.
        A frequency penalty has no such bound."""
        sampling = self.sampling
        if sampling.frequency_penalty:
            return LogitFloor(self.top)
        place = sampling.kept + len(sampling.logit_bias)
        return LogitFloor(place, sampling.repetition_penalty, sampling.presence_penalty)

    def choose(self, logits: NDArray[np.float32]) -> int:
        """Return the next token for logits (V,)."""
        if self.budget and (token := self.budget.forced(self.rules)) is not None:
            self.replay(token, len(logits))
        else:
            token = choose(self._adjusted(logits), self.sampling, self._generator)
            self._take(token)
        if self._top_logprobs is not None:
            self.likely = likeliest(logits, token, self._top_logprobs)
        return token

    def guesser(self, vocab: int) -> Callable[[Rows], Likely]:
        """Return a function that chooses the next tokens, one in each call, from a draft head's
        logits for the lowest ids. It uses the random numbers that `choose` will use, so that
        similar logits give the same token. The sampler stays as it is."""
        sampling, generator = self.sampling, self._generator
        ahead = now = generator.bit_generator.state

        def guess(logits: Rows) -> Likely:
            nonlocal ahead
            tokens = top_tokens(logits, min(DRAFT_CANDIDATES, len(logits)))
            if sampling.adjusts:
                logits = self._penalized(np.pad(logits, (0, vocab - len(logits))))
            generator.bit_generator.state = ahead
            place = choose(logits[tokens], sampling, generator)
            ahead, generator.bit_generator.state = generator.bit_generator.state, now
            return Likely(int(tokens[place]), likeliest(logits[tokens], place, 0)[0].logprob)

        return guess

    def replay(self, token: int, vocab: int) -> None:
        """Get into the state of a sampler that has chosen this token, without its logits."""
        if self.budget:
            self.budget.forced(self.rules)
        if self.rules is not None:  # to mend a tool call, the rules need to see what was wanted
            logits = np.zeros(vocab, np.float32)
            logits[token] = CERTAIN_LOGIT
            self.rules.forbid(logits.copy(), logits)
        if self.sampling.temperature >= GREEDY_BELOW:
            self._generator.random()
        self._take(token)

    def _take(self, token: int) -> None:
        if self._penalizes and token not in self._counts:
            if self.sampling.penalty_window is None:
                self._answered = np.append(self._answered, token)
            if not (self._seen == token).any():
                self._seen = np.append(self._seen, token)
        self._count(token)
        if self.budget:
            self.budget.add(token)
        if self.rules is not None:
            self.complete = self.rules.add(token)
        self.repeats = not self.complete and self._loops(token)

    def _count(self, token: int) -> None:
        self._counts[token] += 1
        if self.sampling.penalty_window is None:
            return
        self._window.append(token)
        if len(self._window) > self.sampling.penalty_window:
            oldest = self._window.popleft()
            self._counts[oldest] -= 1
            if not self._counts[oldest]:
                del self._counts[oldest]

    def _loops(self, token: int) -> bool:
        """Return whether the answer repeats itself with no end in sight. While the rules bound
        that, they are asked every RECHECK_TOKENS. It takes two refusals in a row, so that a model
        that has just reached a required length has time to go on."""
        self._unchecked_tokens -= 1
        passage = self._guard.add(token) if self._guard else None
        if not passage or self._unchecked_tokens > 0:
            return False
        bounded = self.rules is not None and self.rules.bounds(passage)
        loops = not (bounded or self._was_bounded)
        self._unchecked_tokens, self._was_bounded = RECHECK_TOKENS, bounded
        return loops and not (self.budget and self.budget.exhaust())

    def _adjusted(self, logits: NDArray[np.float32]) -> NDArray[np.float32]:
        if self.rules is None and not self.sampling.adjusts:
            return logits
        adjusted = self._penalized(logits.copy())
        if self.rules is not None:
            self.rules.forbid(adjusted, logits)
        return adjusted

    def _penalized(self, logits: NDArray[np.float32]) -> NDArray[np.float32]:
        """Apply the penalties and biases, in place."""
        sampling = self.sampling
        seen, counted = self._seen, self._answered
        if sampling.penalty_window is not None:
            seen = counted = np.fromiter(self._counts, np.int64)
        if sampling.repetition_penalty != 1:
            factor = np.float32(sampling.repetition_penalty)
            found = logits[seen]
            logits[seen] = np.where(found > 0, found / factor, found * factor)
        if sampling.frequency_penalty:
            counts = np.fromiter(self._counts.values(), np.float32)
            penalty = counts * sampling.frequency_penalty + sampling.presence_penalty
            logits[counted] -= penalty.astype(np.float32)
        elif sampling.presence_penalty:
            logits[counted] -= np.float32(sampling.presence_penalty)
        for token, bias in sampling.logit_bias.items():
            logits[token] += np.float32(bias)
        return logits


def likeliest(logits: NDArray[np.float32], token: int, count: int) -> tuple[Likely, ...]:
    """Return the log probabilities of a token and of the `count` likeliest ones."""
    highest = float(logits.max())
    total = highest + float(np.log(np.exp(logits - highest, dtype=np.float64).sum()))
    first = np.argpartition(-logits, min(count, len(logits) - 1))[:count] if count else ()
    ordered = sorted((int(one) for one in first), key=lambda one: (-logits[one], one))
    return tuple(Likely(one, float(logits[one]) - total) for one in (token, *ordered))
