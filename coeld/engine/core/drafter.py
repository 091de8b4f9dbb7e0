"""Predicts drafts with a model's MTP head, for as long as they make decoding faster.

The head runs on the asked device, on the hidden states from which that device computes the logits.
Drafts never change the text, so the head's state needs no failover: after any gap it starts again
from the hidden states that follow. It is a one-layer model with a KV cache of its own, and reads
the last HISTORY_TOKENS of the prompt and then the answer. The asked device has those hidden states
in every layout, so no draft costs a transfer.

After CONTEXT_TOKENS it starts again from the last HISTORY_TOKENS. It reads only the LM head's rows
for the lowest token ids, which BPE gives to frequent tokens: at least VOCABULARY_MIN, and more if
the recent text needs them. While drafts do not pay, occasional unverified predictions keep the
estimate of their acceptance current.
"""

import time
from collections import deque
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.core.request import Request
from coeld.engine.core.speculation import DRAFT_GAIN_MIN, best_draft
from coeld.engine.model.batch import DRAFT_TOKENS_MAX, Batch, Segment
from coeld.engine.parallel.draft_head import HeadRunner

HISTORY_TOKENS: Final = 256
"""This many hidden states are kept, and the head reads this much of a prompt."""
CONTEXT_TOKENS: Final = 2048
"""When the head's context gets longer, it starts again from the history."""
VOCABULARY_MIN: Final = 32_768
RARE_TOKENS: Final = 16
"""BPE gives frequent tokens low ids. Drafts come from the lowest ids that cover all but so many
tokens of the history, so most of the LM head is not read (cf. FR-Spec, arXiv 2502.14856)."""
ACCEPTANCE: Final = 0.7
"""This rate is assumed at first. Each new sequence moves the estimate halfway back to it."""
GAIN: Final = 1 / 16
"""Sets how fast the moving averages follow new samples."""
PROBE_SHARE: Final = 0.005
"""While drafts do not pay, this share of the decode time goes to unverified predictions that track
acceptance."""
PLAIN_PERIOD: Final = 32
"""One of so many passes has no draft, which keeps the time of a plain pass up to date."""


def with_history(batch: Batch, request: Request) -> Batch:
    """Return the batch of a lone request, with the hidden states that the head reads as outputs."""
    (segment,) = batch.segments
    recent = segment.position + len(segment.keys) + HISTORY_TOKENS - len(request.tokens)
    outputs = max(segment.outputs, min(recent, len(segment.keys)))
    unscored = outputs - segment.outputs
    return batch._replace(segments=[segment._replace(outputs=outputs)], unscored=unscored)


class Drafter:
    """Drafts for one request at a time, in the scheduler's thread."""

    def __init__(self, head: HeadRunner) -> None:
        self.head = head
        self.acceptance, self.step_s = ACCEPTANCE, 0.0
        """These moving averages track how often the head is right, and what one of its tokens
        takes."""
        self._sequence, self._stop = -1, 0
        self._hidden: deque[Rows] = deque(maxlen=HISTORY_TOKENS)
        """Holds the hidden states of that sequence's positions before `_stop`."""
        self._read = range(0)
        """The hidden states of these positions are in the head's KV cache."""
        self._predicted: list[int] = []
        """These tokens were predicted to follow the last one that the head has read."""
        self._passes, self._idle_s = 0, 0.0

    def observe(self, segment: Segment, stop: int, hidden: Rows | None) -> None:
        """Take the hidden states of a segment's outputs, which were accepted up to `stop`."""
        if hidden is None or not segment.outputs:
            return
        first = segment.position + len(segment.keys) - segment.outputs
        if (segment.sequence, first) != (self._sequence, self._stop):
            self._hidden.clear()
            self._read, self._predicted = range(0), []
            self.acceptance = (self.acceptance + ACCEPTANCE) / 2
        self._hidden.extend(hidden[: stop - first])
        self._sequence, self._stop = segment.sequence, stop

    def draft(self, request: Request, token_cost: float, token_s: float) -> list[int]:
        """Return the head's draft or the request's own, whichever gains more. `token_cost` is as
        for `best_draft`, and `token_s` is the time of a pass without a draft."""
        if (request.sequence, request.computed) != (self._sequence, self._stop) or not token_s:
            return request.draft(token_cost)
        self._score(request.tokens)
        self._passes += 1
        self._idle_s += token_s
        gain, count = best_draft(self.acceptance, token_cost + self.step_s / token_s, 1.0)
        if self._passes % PLAIN_PERIOD == 0:
            return []
        if found := request.draft(token_cost, max(gain, DRAFT_GAIN_MIN)):
            return found
        if count := min(count, request.draft_room):
            return self._predict(request.tokens, count)
        if self._idle_s * PROBE_SHARE >= self.step_s:
            self._predict(request.tokens, 1)
        return []

    def _score(self, tokens: list[int]) -> None:
        predicted, self._predicted = self._predicted, []
        for token, actual in zip(predicted, tokens[self._read.stop + 1 :], strict=False):
            self.acceptance += GAIN * ((token == actual) - self.acceptance)
            if token != actual:
                break

    def _predict(self, tokens: list[int], count: int) -> list[int]:
        first, stop = self._stop - len(self._hidden), self._stop
        if not self._read or self._read.stop < first or stop - self._read.start > CONTEXT_TOKENS:
            self._read = range(first, first)
        if stop - self._read.stop > 1 + DRAFT_TOKENS_MAX:  # a backlog is no part of `step_s`
            self._read_until(stop - 1, tokens)
        started_s, vocabulary = time.monotonic(), self._vocabulary(tokens)
        hidden = self._read_until(stop, tokens)
        draft = [self._likeliest(hidden, vocabulary)]
        for position in range(len(self._read), len(self._read) + count - 1):
            hidden = self.head.forward(position, draft[-1:], hidden, chained=True)
            draft.append(self._likeliest(hidden, vocabulary))
        self.step_s += GAIN * ((time.monotonic() - started_s) / count - self.step_s)
        self._predicted, self._idle_s = draft, 0.0
        return draft

    def _read_until(self, stop: int, tokens: list[int]) -> Rows:
        read = self._read
        self._read = range(read.start, stop)
        hidden = np.stack([self._hidden[at - self._stop] for at in range(read.stop, stop)])
        return self.head.forward(len(read), tokens[read.stop + 1 : stop + 1], hidden, chained=False)

    def _vocabulary(self, tokens: list[int]) -> range:
        covering = 1 + max(sorted(tokens[-HISTORY_TOKENS:])[:-RARE_TOKENS], default=0)
        return range(min(self.head.runner.shape.vocab, max(VOCABULARY_MIN, covering)))

    def _likeliest(self, hidden: Rows, vocabulary: range) -> int:
        return int(self.head.runner.logits(hidden, vocabulary).argmax())
