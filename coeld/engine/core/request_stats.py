"""Records what a request has cost: tokens, time, bytes, and stalls after failures."""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from coeld.engine.model.batch import RowCount, Segment, Usage
from coeld.sizing.facts import SUM_BITS, ModelDemand
from coeld.sizing.sections import prefill_work
from coeld.store.shape import Shape
from coeld.wire.requests import PromptProgress

MEMORY_TOKENS: Final = 768
"""The weight of a chunk falls to 1/e after this many further tokens."""


class PrefillPace:
    """Measures the recent wall time per unit of work. That includes the batches of other requests,
    and follows a change of load or an attention that costs more than `prefill_work` assumes."""

    def __init__(self, position: int, now_s: float) -> None:
        self._position, self._at_s = position, now_s
        self._took_s = self._work = 0.0

    def remaining_s(self, demand: ModelDemand, position: int, total: int, now_s: float) -> float:
        """Note that the prompt has reached `position`, and estimate the time to `total`."""
        kept = math.exp((self._position - position) / MEMORY_TOKENS)
        self._took_s = kept * self._took_s + now_s - self._at_s
        self._work = kept * self._work + prefill_work(demand, self._position, position)
        self._position, self._at_s = position, now_s
        return self._took_s / self._work * prefill_work(demand, position, total)


@dataclass(slots=True)
class ExactSums:
    """Measures how tightly the all-reduces of a model's exact prompts are packed."""

    size_bytes: float = 0
    values: float = 0

    def add(self, usage: Usage) -> None:
        if usage.cuts and not usage.kl_sum:
            self.size_bytes += usage.sent_bytes + usage.received_bytes
            self.values += usage.values

    def bits(self, shape: Shape) -> float:
        return 8 * self.size_bytes / self.values if self.values else SUM_BITS[shape.post_norms]


@dataclass(slots=True)
class RequestStats:
    """Counts the tokens, time and bytes of one request."""

    reused: int | None = None
    """The prefix cache had this many tokens of the prompt."""
    computed_tokens: int = 0
    """The count includes replayed and rejected tokens."""
    computed_prompt_tokens: int = 0
    """This many of those belong to its prompt."""
    pruned_tokens: int = 0
    """This many of the tokens that it has sent into the pipeline were pruned."""
    drafted_tokens: int = 0
    accepted_tokens: int = 0
    rejected_drafts: int = 0
    """This many drafts have ended at a wrong token."""
    draft_s: float = 0.0
    """Predicting and verifying drafts has added this much to the time of its passes."""
    plain_pass_s: float = 0.0
    """A pass without a draft took this long when the last one was verified."""
    prefill_s: float = 0.0
    """The batches with its prompt took this long."""
    pace: PrefillPace | None = None
    decode_s: float = 0.0
    """This time runs from its first token to its last."""
    first_token_s: float = 0.0
    committed_s: float = 0.0
    prefill_usage: Usage = field(default_factory=Usage)
    decode_usage: Usage = field(default_factory=Usage)
    rows: Counter[RowCount] = field(default_factory=Counter)
    """Sums the row counts of all devices, with those of replayed and rejected tokens."""
    activation_bytes: float = 0
    kv_copy_bytes: int = 0
    """These two are the traffic between all devices."""
    exact_sums: ExactSums = field(default_factory=ExactSums)
    """All requests of a scheduler share this."""

    def count_tokens(self, segment: Segment, prompt_tokens: int) -> None:
        count = len(segment.keys)
        self.computed_tokens += count
        self.computed_prompt_tokens += min(count, max(0, prompt_tokens - segment.position))

    def count_verifying(self, took_s: float, plain_pass_s: float) -> None:
        """Add a pass with a draft. `plain_pass_s` is 0 if it has not been measured."""
        if plain_pass_s:
            self.draft_s += took_s - plain_pass_s
            self.plain_pass_s = plain_pass_s

    def drafts(self) -> dict[str, float]:
        """Describe its drafts, for `decode_split`. The time that they saved may be negative."""
        return {
            "drafted_tokens": self.drafted_tokens,
            "accepted_tokens": self.accepted_tokens,
            "rejected_drafts": self.rejected_drafts,
            "draft_saved_s": round(self.accepted_tokens * self.plain_pass_s - self.draft_s, 6),
        }

    def count_rows(self, usage: Usage, segment: int) -> None:
        """Add the counts of one segment of a batch."""
        if usage.row_counts is not None:
            for kind, count in zip(RowCount, usage.row_counts[segment].tolist(), strict=True):
                self.rows[kind] += count

    def count_traffic(self, usage: Usage, sequence: int, share: float) -> None:
        """Add a batch of which its `sequence` had a `share` of the tokens."""
        self.activation_bytes += share * usage.activation_bytes
        for number, size_bytes in usage.copy_bytes:
            if number == sequence:
                self.kv_copy_bytes += size_bytes

    def account(
        self, usage: Usage, share: float, started_s: float, now_s: float, decoding: bool
    ) -> None:
        """Add a batch of which it had a `share` of the tokens. Pipelined batches overlap, so only
        the time since its last one counts."""
        took_s = now_s - max(started_s, self.committed_s)
        self.committed_s = now_s
        part = min(1.0, took_s / max(1e-9, usage.trunk_s + usage.wire_s + usage.wait_s))
        total = self.decode_usage if decoding else self.prefill_usage
        total.trunk_s += part * usage.trunk_s
        total.wire_s += part * usage.wire_s
        total.wait_s += part * usage.wait_s
        total.sent_bytes += share * usage.sent_bytes
        total.received_bytes += share * usage.received_bytes
        total.values += share * usage.values
        total.cuts += usage.cuts
        total.kl_sum += usage.kl_sum
        total.gpu_passes += usage.gpu_passes
        if decoding:
            self.decode_s = now_s - self.first_token_s
        else:
            self.exact_sums.add(usage)
            self.prefill_s += took_s
            self.first_token_s = now_s

    def exact_pairs(self, shape: Shape) -> int:
        """Count the rows (one token at one whole expert) of the prompt, had it been exact. Only
        tokens with outputs reach the experts of the last layer, which are not counted."""
        layers = sum(map(shape.routes, range(shape.layers - 1)))
        return self.computed_prompt_tokens * layers * (shape.top_k // shape.slices)

    @property
    def token_rows(self) -> int:
        """Count the rows that the groups have all-reduced."""
        return self.rows[RowCount.GROUP_ROWS] - self.rows[RowCount.UNSENT_ROWS]

    def exact_bytes(self, shape: Shape) -> int:
        """Estimate this device's traffic, had the request been exact. Pruned tokens have left
        some batches, and with them an all-reduce.

        Calls to pipeline stages are exact in float32. In a pipeline of groups they are counted
        like all-reduces, so that the estimate is a little too low."""
        prefill, decode = self.prefill_usage, self.decode_usage
        size = prefill.sent_bytes + prefill.received_bytes
        sums = self.computed_prompt_tokens * (2 * shape.layers - 1)
        skipped = self.rows[RowCount.UNSENT_ROWS] if prefill.cuts else 0
        if prefill.kl_sum or skipped:
            bits = self.exact_sums.bits(shape) if prefill.cuts else 32
            size = max(size, prefill.values * bits / 8 * sums / max(1, sums - skipped))
        return round(size + decode.sent_bytes + decode.received_bytes)

    def prompt_progress(self, demand: ModelDemand, reached: int, total: int) -> PromptProgress:
        """Describe a prefill that has computed `reached` of `total` tokens."""
        cached = self.reused or 0
        remaining_s = None
        if reached >= total:
            remaining_s = 0.0
        elif reached > cached:
            now_s = self.committed_s
            self.pace = self.pace or PrefillPace(cached, now_s - self.prefill_s)
            remaining_s = self.pace.remaining_s(demand, reached, total, now_s)
        return PromptProgress(reached, cached, self.prefill_s, remaining_s)


@dataclass(slots=True)
class Stalls:
    """Tracks the failures that have held up one request; coeld.engine.core.recovery updates it."""

    since_s: float | None = None
    """A failure has kept the request from getting further since this time."""
    failing_s: float | None = None
    """Not even a replay has succeeded since this time."""
    setbacks: int = 0
    """Counts the replays that a failure has interrupted since the request last got further."""
    divergences: int = 0
    """Counts the wrong results for which no device could be replaced."""
    durations_s: list[float] = field(default_factory=list)
    """Lists the stalls that are over."""
