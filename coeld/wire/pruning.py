"""Describes the pruning schedules of a model, as devices store and share them."""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

from msgspec import Meta

from coeld.sizing.lot_sets import LAYERS_MAX

_ByLayer = Annotated[tuple[Annotated[int, Meta(ge=0, le=255)], ...], Meta(max_length=LAYERS_MAX)]
"""Has a number for each layer but the last, or none at all."""


class Schedule(NamedTuple):
    """Says how a prompt is pruned at one KL budget. coeld.engine.model.batch.Pruning explains the
    fields. Schedules of an earlier release lack the last three."""

    kl_budget: Annotated[float, Meta(gt=0, le=1)]
    experts: _ByLayer
    page_percent: Annotated[int, Meta(ge=0, le=255)] | None = None
    """It is None until attention has been measured."""
    mixer_percents: _ByLayer = ()
    expert_percents: _ByLayer = ()
    rounding: _ByLayer = ()

    @property
    def row_tables(self) -> tuple[tuple[int, ...], ...]:
        return self.mixer_percents, self.expert_percents, self.rounding


Schedules = Annotated[tuple[Schedule, ...], Meta(max_length=32)]
"""Their budgets ascend. There are none until the model has been measured."""


def preferred(candidates: Iterable[Schedules]) -> Schedules:
    """Return the schedules that all devices agree on. The most complete ones go first."""

    def order(schedules: Schedules) -> list[tuple[bool, bool, Schedule]]:
        return [(not each.rounding, each.page_percent is None, each) for each in schedules]

    return min(filter(None, candidates), key=order, default=())


class PruningState(NamedTuple):
    """Holds what one device knows of pruning a model."""

    schedules: Schedules = ()
    search_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    """Its search for schedules has come this far; None means that it runs none."""


NOT_MEASURED = PruningState()
