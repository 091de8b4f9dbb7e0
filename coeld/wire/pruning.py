"""Describes the pruning schedules of a model, as devices store and share them."""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

from msgspec import Meta

from coeld.sizing.lot_sets import LAYERS_MAX


class Schedule(NamedTuple):
    """Says how many experts and KV pages a prompt's tokens use at one KL budget."""

    kl_budget: Annotated[float, Meta(gt=0, le=1)]
    experts: Annotated[tuple[Annotated[int, Meta(ge=0, le=255)], ...], Meta(max_length=LAYERS_MAX)]
    """It has a count for each layer but the last, or none in a dense model."""
    page_percent: Annotated[int, Meta(ge=0, le=255)] | None = None
    """It is None until attention has been measured. See coeld.engine.batch.Pruning for both."""


Schedules = Annotated[tuple[Schedule, ...], Meta(max_length=32)]
"""Their budgets ascend. There are none until the model has been measured."""


def preferred(candidates: Iterable[Schedules]) -> Schedules:
    """Return the schedules that all devices agree on. Those with measured attention go first."""

    def order(schedules: Schedules) -> list[tuple[bool, Schedule]]:
        return [(each.page_percent is None, each) for each in schedules]

    return min(filter(None, candidates), key=order, default=())


class PruningState(NamedTuple):
    """Holds what one device knows of pruning a model."""

    schedules: Schedules = ()
    search_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    """Its search for schedules has come this far; None means that it runs none."""


NOT_MEASURED = PruningState()
