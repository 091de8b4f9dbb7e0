"""Describes the pruning schedules of a model, as devices store and share them."""

from typing import Annotated, NamedTuple

from msgspec import Meta

from coeld.sizing.lot_sets import LAYERS_MAX


class Schedule(NamedTuple):
    """Says how many experts a prompt's tokens use at one KL budget."""

    kl_budget: Annotated[float, Meta(gt=0, le=1)]
    experts: Annotated[tuple[Annotated[int, Meta(ge=0, le=255)], ...], Meta(max_length=LAYERS_MAX)]
    """It has a count for each layer but the last; see coeld.engine.batch.Pruning."""


Schedules = Annotated[tuple[Schedule, ...], Meta(max_length=32)]
"""Their budgets ascend. There are none until the model has been measured."""


class PruningState(NamedTuple):
    """Holds what one device knows of pruning a model."""

    schedules: Schedules = ()
    search_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    """Its search for schedules has come this far; None means that it runs none."""


NOT_MEASURED = PruningState()
