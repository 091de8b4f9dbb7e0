"""Predicts drafts with a model's MTP head, for as long as they make decoding faster.

The last stage computes the head (coeld.engine.model.draft_head), from the hidden states that the
coordinator keeps: those of the last HISTORY_TOKENS of the prompt, and then of the answer. Drafts
never change the text, so the head's KV cache needs no failover: after any gap it starts again from
the hidden states that follow. After CONTEXT_TOKENS it starts again from the last HISTORY_TOKENS.

The head reads only the LM head's rows for the lowest token ids, which BPE gives to frequent tokens:
at least DRAFT_VOCABULARY_MIN, and more if the recent text needs them.

A draft ends where the chance that its next token is accepted no longer pays for the time. That
chance is measured for each level of the head's confidence. While drafts do not pay, occasional
unverified predictions keep the estimates current.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.core.pass_times import PassTimes
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Likely
from coeld.engine.core.speculation import DRAFT_GAIN_MIN, best_draft
from coeld.engine.model.batch import DRAFT_TOKENS_MAX, Batch, DraftOutput, DraftStep, Segment
from coeld.engine.model.draft_head import DraftHeadShare, DraftLayer
from coeld.engine.model.limits import Clock
from coeld.engine.parallel.pipeline import Pipeline
from coeld.errors import Interrupted, Overflowed, PeerError
from coeld.sizing.facts import DRAFT_VOCABULARY_MIN

HISTORY_TOKENS: Final = 256
"""This many hidden states are kept, and the head reads this much of a prompt."""
CONTEXT_TOKENS: Final = 2048
"""When the head's context gets longer, it starts again from the history."""
RARE_TOKENS: Final = 16
"""BPE gives frequent tokens low ids. Drafts come from the lowest ids that cover all but so many
tokens of the history, so most of the LM head is not read (cf. FR-Spec, arXiv 2502.14856)."""
ACCEPTANCE: Final = 0.7
"""This rate is assumed at first. Each new sequence moves the estimate halfway back to it."""
GAIN: Final = 1 / 16
"""Sets how fast the moving averages follow new samples."""
CONFIDENCE_LEVELS: Final = 4
"""The head's probability of its token is rounded to this many levels."""
LEVEL_GAIN: Final = 1 / 128
"""What a level means is a property of the head, and changes more slowly than the text."""
PROBE_SHARE: Final = 0.005
"""While drafts do not pay, this share of the decode time goes to unverified predictions, called
probes, that track acceptance and the head's speed."""
PLAIN_PERIOD: Final = 32
"""One of so many passes has no draft, which keeps the time of a plain pass up to date."""
RETRY_PASSES: Final = 16
"""A stage that lacks the head is asked again after this many passes. The pause grows fourfold with
each failure of the head in a row."""


def with_history(batch: Batch, request: Request) -> Batch:
    """Return the batch of a lone request, with the hidden states that the head reads as outputs."""
    (segment,) = batch.segments
    recent = segment.position + len(segment.keys) + HISTORY_TOKENS - len(request.tokens)
    outputs = max(segment.outputs, min(recent, len(segment.keys)))
    unscored = outputs - segment.outputs
    return batch._replace(segments=[segment._replace(outputs=outputs)], unscored=unscored)


@dataclass(slots=True)
class _Level:
    """Tracks how much more often than on average the head is right at one level of confidence. The
    first samples soon outweigh the assumed value."""

    offset: float
    samples: int = 2

    def add(self, offset: float) -> None:
        self.samples += 1
        self.offset += max(LEVEL_GAIN, 1 / self.samples) * (offset - self.offset)


class Drafter:
    """Drafts for one request at a time, in the scheduler's thread."""

    def __init__(self, share: DraftHeadShare, clock: Clock) -> None:
        self._share, self._clock = share, clock
        self.acceptance, self.step_s = ACCEPTANCE, 0.0
        """These moving averages track how often the head is right, and what one of its tokens
        takes."""
        middles = ((at + 0.5) / CONFIDENCE_LEVELS for at in range(CONFIDENCE_LEVELS))
        self._levels = [_Level(middle - ACCEPTANCE) for middle in middles]
        self.found_head = True
        """The last stage had the head when it was last asked, or has not been asked."""
        self._layer: DraftLayer | None = None
        """It is set while the head is open for the sequence."""
        self._sequence, self._stop = -1, 0
        self._hidden: deque[Rows] = deque(maxlen=HISTORY_TOKENS)
        """Holds the hidden states of that sequence's positions before `_stop`."""
        self._read = range(0)
        """The hidden states of these positions are in the head's KV cache."""
        self._predicted: list[tuple[int, _Level]] = []
        """These tokens were predicted to follow the last one that the head has read."""
        self._passes = self._retry_at = self._failures = 0
        self._idle_s = 0.0
        self._is_probing = False
        """The latest prediction is a probe."""

    def observe(self, segment: Segment, stop: int, hidden: Rows | None) -> None:
        """Take the hidden states of a segment's outputs, which were accepted up to `stop`."""
        if hidden is None or not segment.outputs:
            return
        first = segment.position + len(segment.keys) - segment.outputs
        if (segment.sequence, first) != (self._sequence, self._stop):
            self._hidden.clear()
            self._layer, self._read, self._predicted = None, range(0), []
            self.acceptance = (self.acceptance + ACCEPTANCE) / 2
        self._hidden.extend(hidden[: stop - first])
        self._sequence, self._stop = segment.sequence, stop

    def draft(self, request: Request, pipeline: Pipeline, times: PassTimes) -> list[int]:
        """Return the head's draft or the request's own, whichever gains more. Raises PeerError,
        which names a device only if that has failed."""
        self._passes += 1
        is_next = (request.sequence, request.computed) == (self._sequence, self._stop)
        if not (is_next and times.token_s and self._open(pipeline)):
            return request.draft(times.draft_cost)
        self._score(request.tokens)
        self._idle_s += times.token_s
        if self._passes % PLAIN_PERIOD == 0:
            return []
        if not self._is_probing:  # a stall during drafts must not put off the first probe
            self.step_s = min(self.step_s, times.token_s)
        step_cost = self.step_s / times.token_s
        gain, count = best_draft(self.acceptance, times.draft_cost + step_cost, 1.0)
        if found := request.draft(times.draft_cost, max(gain, DRAFT_GAIN_MIN)):
            return found
        if not request.draft_room or not (count or self._idle_s * PROBE_SHARE >= self.step_s):
            return []
        self._is_probing = not count
        started_s, verifying = self._clock(), gain * times.draft_cost if count else math.inf
        try:
            draft = self._predict(request, pipeline, verifying, gain * step_cost)
        except PeerError as exc:
            if exc.node is not None and not isinstance(exc, Overflowed):
                raise
            self._pause()
            raise Interrupted(f"the draft head has failed: {exc}") from exc
        request.stats.draft_s += self._clock() - started_s
        rules = request.sampler.rules
        return draft[: rules.allowed(draft)] if rules and draft else draft

    def _open(self, pipeline: Pipeline) -> bool:
        if self._layer is None and self._passes >= self._retry_at:
            layer = self._share.use()
            # The stage is asked in any case, so that all devices begin to load at the same time.
            self.found_head = pipeline.open_draft_head(layer.digest if layer else "")
            self._layer = layer if self.found_head else None
            self._retry_at = 0 if self._layer else self._passes + RETRY_PASSES
        return self._layer is not None

    def _pause(self) -> None:
        self._layer, self._read, self._predicted = None, range(0), []
        self._retry_at = self._passes + RETRY_PASSES * 4**self._failures
        self._failures += 1

    def _score(self, tokens: list[int]) -> None:
        predicted, self._predicted = self._predicted, []
        for (token, level), actual in zip(predicted, tokens[self._read.stop + 1 :], strict=False):
            level.add(surprise := (token == actual) - self.acceptance)
            self.acceptance += GAIN * surprise
            if token != actual:
                break

    def _predict(
        self, request: Request, pipeline: Pipeline, verifying: float, predicting: float
    ) -> list[int]:
        """Return a draft. `verifying` and `predicting` are the costs of one more token, as the
        tokens that decoding would yield in that time."""
        first, stop, draft = self._stop - len(self._hidden), self._stop, []
        if not self._read or self._read.stop < first or stop - self._read.start > CONTEXT_TOKENS:
            self._read = range(first, first)
        if stop - self._read.stop > 1 + DRAFT_TOKENS_MAX:  # a backlog is no part of `step_s`
            self._read_until(stop - 1, request.tokens, pipeline, 0)
        started_s, accepted = self._clock(), 1.0
        room = min(DRAFT_TOKENS_MAX, request.draft_room)
        for token, logprob in self._guesses(request, pipeline):
            at = min(int(math.exp(logprob) * CONFIDENCE_LEVELS), CONFIDENCE_LEVELS - 1)
            self._predicted.append((token, level := self._levels[at]))
            accepted *= min(1.0, self.acceptance + level.offset)
            if accepted <= verifying:
                break
            draft.append(token)
            if len(draft) == room or accepted * self.acceptance <= verifying + predicting:
                break
        step_s = (self._clock() - started_s) / len(self._predicted)
        if self._is_probing:  # probes are too rare for an average to forget a stall
            self.step_s = min(self.step_s, step_s)
        self.step_s += GAIN * (step_s - self.step_s)
        self._idle_s, self._failures = 0.0, 0
        return draft

    def _guesses(self, request: Request, pipeline: Pipeline) -> Iterator[Likely]:
        """Yield the tokens after the request's last, each from the head's own state before it."""
        assert self._layer is not None
        layer, tokens = self._layer, request.tokens
        covering = 1 + max(sorted(tokens[-HISTORY_TOKENS:])[:-RARE_TOKENS], default=0)
        vocabulary = min(layer.runner.shape.vocab, max(DRAFT_VOCABULARY_MIN, covering))
        guess = self._guesser(request, layer.runner.shape.vocab)
        out = self._read_until(self._stop, tokens, pipeline, vocabulary)
        for position in range(len(self._read), len(self._read) + DRAFT_TOKENS_MAX):
            yield (guessed := guess(out.logits[0]))
            inputs = layer.inputs([guessed.token], out.hidden, chained=True)
            out = _run(pipeline, DraftStep(position, vocabulary), inputs)

    def _guesser(self, request: Request, vocab: int) -> Callable[[Rows], Likely]:
        return request.sampler.guesser(vocab)

    def _read_until(
        self, stop: int, tokens: list[int], pipeline: Pipeline, vocabulary: int
    ) -> DraftOutput:
        assert self._layer is not None
        read = self._read
        self._read = range(read.start, stop)
        hidden = np.stack([self._hidden[at - self._stop] for at in range(read.stop, stop)])
        inputs = self._layer.inputs(tokens[read.stop + 1 : stop + 1], hidden, chained=False)
        return _run(pipeline, DraftStep(len(read), vocabulary), inputs)


def _run(pipeline: Pipeline, step: DraftStep, inputs: Rows) -> DraftOutput:
    """Raises PeerError, also for NaN."""
    if np.isfinite(inputs).all():
        out = pipeline.draft(step, inputs)
        if not step.vocabulary or np.isfinite(out.logits.max()):
            return out
    raise Overflowed("it has computed NaN or infinity")
