"""Describes what real passes have shown of a device's speed; see coeld.swarm.delivered."""

from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from coeld.wire.demand import Counter, Model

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
