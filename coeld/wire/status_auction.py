"""Defines the answer of `GET /auction`: a model's last round, and who computes which experts."""

from typing import Literal

from msgspec import Struct

from coeld.ids import NodeId
from coeld.wire.status_node import DeliveryStatus, WorkloadStatus


class OfferStatus(Struct, kw_only=True):
    """Describes what a device offered in the round, and what it got."""

    node: NodeId
    memory_bytes: int
    """The model may take this part of its memory budget."""
    decode_mb_per_s: int
    prefill_mb_per_s: int
    """Both speeds are those of FleetDevice: similar measurements count as equal."""
    rtt_us: int | None
    """This is its longest round trip to another participant; None if it has measured none."""
    share: float = 0
    """The winning bid gives it this part of the model, from 0 to 1."""
    replica: bool = False
    """It has no share, but holds the whole model and answers requests alone."""
    reason: str = ""
    """This says what set its share, or why it got nothing."""
    speed_percent: int = 100
    busy: bool = False
    """These two are its `Pace` now, which may differ from that in the round."""
    delivered: DeliveryStatus | None = None
    """Its real passes show this now."""


class BidStatus(Struct, kw_only=True):
    bidder: NodeId | None
    price_ns: int
    decode_tokens_per_s: float | None
    prefill_tokens_per_s: float | None
    """Both are predicted for one request. They are None if a holder's offer is not known here."""
    stages: list[list[NodeId]]
    """The devices of each stage compute its layers together."""
    outcome: Literal["won", "dearer", "tied", "fewer_offers"]
    """A tie is broken by a hash. A bid that was planned for fewer offers loses at any price."""


class RoundStatus(Struct, kw_only=True):
    number: int
    event: str
    """This opened it."""
    age_s: float
    """Its first bid reached this device so long ago."""
    open: bool
    """A better bid may still arrive."""
    workload: WorkloadStatus
    bids: list[BidStatus]
    """This has the best bid of each device that is known here, the winner first."""
    requantized_layers: int
    offloading: bool


class OwnerStatus(Struct):
    """Says who computes some experts of some layers. Ranges are [first, stop)."""

    layers: tuple[int, int]
    experts: tuple[int, int] | None
    """It is None for dense layers, whose feed-forward block the devices divide."""
    devices: list[NodeId]
    """This has a device for each slice of an expert's neurons."""


class AuctionStatus(Struct, kw_only=True):
    model: str
    model_bytes: int
    layers: int
    experts: int
    """A layer has this many routed experts; 0 in a dense model."""
    slices: int
    """Each expert is stored in this many slices or stripes."""
    names: dict[NodeId, str]
    missing_bytes: int
    """If no layout fits, this much memory is missing."""
    offers: list[OfferStatus]
    round: RoundStatus | None
    """It is None until there is a bid."""
    round_in_use: int | None
    """`owners` follows this round's winner. It is an earlier one while the holders load."""
    replaced: list[NodeId]
    """Standbys compute the shares of these devices, or nobody if `owners` is empty."""
    owners: list[OwnerStatus]
    round_due: bool = False
    """Another round is about to replace the winner."""
    predicted_tokens_per_s: float | None = None
    measured_tokens_per_s: float | None = None
    """The present offers predict the first for a lone request with a short context. The last lone
    answer had the second, apart from drafts."""
