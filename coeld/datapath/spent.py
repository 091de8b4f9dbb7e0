"""What a request spends: time, by where it went, and what its rows may lose on the wire. Pure.

A request may cost its answer `kl_budget` nats per token (mean KL of its predictions); 0, the
default, is exact: answers have the bits of one device. The budget is shared out equally over the
transfers that a token makes: two for every layer in step, two for every span elsewhere
(`coeld.compression.rows`). What was spent is a sum of the errors that were made, times the
sensitivity of the place; it is reported with the answer.
"""

from dataclasses import asdict, dataclass, replace
from math import hypot

from coeld.compression.rows import (
    SENSITIVITY_FUSED,
    SENSITIVITY_HOP,
    SENSITIVITY_PRUNED,
    THINNING_SHARE,
    Coded,
    Rows,
    error_allowed,
)

Errors = tuple[float, float]
"""Relative errors that are allowed, or were made: of rows on their way out, of results back."""
EXACT: Errors = (0.0, 0.0)


@dataclass(frozen=True, slots=True)
class Traffic:
    """One call's rows."""

    sent_bytes: int = 0
    received_bytes: int = 0
    errors: Errors = EXACT

    @staticmethod
    def out(x: Rows, coded: Coded | None) -> "Traffic":
        """Of a call that sends rows x as they were coded, None: as they are."""
        size, error = (x.nbytes, 0.0) if coded is None else (coded[1].size, coded[1].error)
        return Traffic(size, 0, (error, 0.0))

    def back(self, received_bytes: int, error: float) -> "Traffic":
        """Of the same call with its answer."""
        return replace(self, received_bytes=received_bytes, errors=(self.errors[0], error))


@dataclass(slots=True)
class Quality:
    """Of one request."""

    kl_budget: float = 0.0
    rows_bytes: int = 0
    """Rows sent and received, as they were encoded."""
    float32_bytes: int = 0
    """The same rows as float32."""
    pruned_pairs: int = 0
    """Rows that an expert they chose was not asked about."""
    fused_rows: int = 0
    """Rows that were not sent, because another one was nearly the same."""
    tokens: int = 0
    kl_sum: float = 0.0
    """Estimated, over all tokens."""
    transfers: int = 0
    """That each token of the present pass may make; 0 in exact mode."""

    def begin(self, tokens: int, transfers: int) -> None:
        """A pass of `tokens` begins."""
        self.transfers = transfers
        self.tokens += tokens

    def error(self) -> float:
        """That each transfer may make."""
        if not self.transfers:
            return 0.0
        return error_allowed(self.kl_budget, self.transfers, SENSITIVITY_HOP)

    def count_bytes(self, size: int, values: int) -> None:
        self.rows_bytes += size
        self.float32_bytes += 4 * values

    def count_hop(self, traffic: Traffic, rows: int, values: int) -> None:
        """A span elsewhere has been answered; `values` went there and came back."""
        self.count_bytes(traffic.sent_bytes + traffic.received_bytes, values)
        self.kl_sum += rows * SENSITIVITY_HOP * hypot(*traffic.errors) ** 2

    def count_sums(self, error: float, rows: int) -> None:
        """Of a group, rounded to the steps that `error` allows."""
        self.kl_sum += rows * SENSITIVITY_HOP * (1 - THINNING_SHARE) * error**2

    def count_thinned(self, pairs: int, pruned: float, rows: int, fused: float) -> None:
        """How many were pruned and fused, each with the sum of their squared errors."""
        self.pruned_pairs += pairs
        self.fused_rows += rows
        self.kl_sum += SENSITIVITY_PRUNED * pruned + SENSITIVITY_FUSED * fused

    def to_json(self) -> dict[str, float]:
        """What an answer says of it."""
        return {
            "kl_budget": self.kl_budget,
            "kl_estimate": round(self.kl_estimate, 6),
            "rows_bytes": self.rows_bytes,
            "float32_bytes": self.float32_bytes,
            "pruned_pairs": self.pruned_pairs,
            "fused_rows": self.fused_rows,
        }

    @property
    def kl_estimate(self) -> float:
        """Nats per token."""
        return self.kl_sum / self.tokens if self.tokens else 0.0


@dataclass(slots=True)
class Split:
    """Totals of one phase of a request, prefill or decode. What is left to its duration is the
    data path's own work and the turns of others."""

    trunk_s: float = 0.0
    """What this device computed: attention, experts, head."""
    experts_s: float = 0.0
    """Always 0: they are part of `trunk_s`."""
    wire_s: float = 0.0
    """Calls to peers, less what they computed meanwhile: packing, the network, wake-ups, and the
    turns of others here before an answer was looked at."""
    wait_s: float = 0.0
    """While peers computed and this device did not, or nobody had an expert."""
    sent_bytes: int = 0
    """Of rows, sums and logits."""
    received_bytes: int = 0
    cuts: int = 0
    """Layers that were computed in step."""

    def away(self, took_s: float, computed_s: float) -> None:
        """This device waited `took_s` for calls; the peers computed `computed_s` of it."""
        waited_s = min(took_s, max(0.0, computed_s))
        self.wait_s += waited_s
        self.wire_s += took_s - waited_s

    def to_json(self) -> dict[str, float]:
        return {name: round(value, 6) for name, value in asdict(self).items()}
