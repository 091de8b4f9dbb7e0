"""Describes what real passes have shown of a device's speed; see coeld.swarm.delivered."""

from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from coeld.ids import NodeId
from coeld.wire.demand import Counter, Model
from coeld.wire.workload import WorkloadSummary

PERCENT_MAX: Final = 1000
Percent = Annotated[int, Meta(ge=0, le=PERCENT_MAX)]


class Delivery(Struct, frozen=True, array_like=True):
    """Explains the speeds that a device offers for one model. They include it already."""

    decode_percent: Percent = 0
    prefill_percent: Percent = 0
    """Its passes ran at these parts of its calibrated speeds; 0 means not measured."""
    is_working: bool = False
    """It has computed within the last minute."""
    is_on_trial: bool = False
    """It has had no work for long, and offers more than it delivered, so that it is tried again."""

    @property
    def percents(self) -> tuple[int, int]:
        return self.decode_percent, self.prefill_percent


NO_DELIVERY: Final = Delivery()


class LinkDelivery(Struct, frozen=True, array_like=True):
    """Sums up how a device's links differ in real work from their probes. Each figure is a median,
    or None if no link has had such work. The links that it gossips include this already."""

    all_reduce_extra_us: Counter | None = None
    call_extra_us: Counter | None = None
    """A round trip takes this much longer."""
    speed_percent: Percent | None = None
    is_on_trial: bool = False
    """It offers its links without work as they were probed, so that they are tried again."""

    @property
    def losses(self) -> tuple[int, int, int]:
        """Return the three corrections such that 0 means none, and more is worse."""
        lost_percent = 100 - (self.speed_percent or 100)
        return self.all_reduce_extra_us or 0, self.call_extra_us or 0, lost_percent


NO_LINK_DELIVERY: Final = LinkDelivery()


class LearnedLink(NamedTuple):
    """Holds a link's probed figures, and those of real work; 0 means not measured."""

    probed_rtt_us: Counter
    probed_mb_per_s: Counter
    rtt_us: Counter = 0
    mb_per_s: Counter = 0


class LearnedSpeed(NamedTuple):
    """Holds one phase's speed in the units of `Resources`; 0 means not measured."""

    usual: Counter = 0
    best: Counter = 0


class LearnedSpeeds(Struct, frozen=True):
    """A device keeps these on its disk."""

    hardware: str = ""
    """They were measured on this; see `Kernels.hardware`."""
    models: dict[Model, tuple[LearnedSpeed, LearnedSpeed]] = {}
    """This has the decode and the prefill speed of each model."""
    links: dict[NodeId, LearnedLink] = {}
    workloads: dict[str, WorkloadSummary] = {}
    """The keys are the names of models."""
