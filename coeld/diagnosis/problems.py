"""Describes problems that show in the devices' offers, each with its remedy. Pure.

Problems that only one device can see are reported by its engine, its links and its log.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Final

from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import from_bytes
from coeld.wire.offer import Offer
from coeld.wire.records import TableHolding

NAMED_MAX = 8
"""One sentence names at most so many devices."""

BROKEN_MODEL: Final = (
    "Its file was converted badly, or it overflows on some prompts. Install it from another file, "
    "or with more bits."
)


def problems(demand: ModelDemand | None, offers: Sequence[Offer]) -> list[str]:
    """Describe the problems of the present devices that have the model open."""
    if demand is None:
        return []  # the engine reports why
    with_model = [offer for offer in offers if offer.model.hash == demand.model]
    return [*_settings(with_model), *_budgets(demand, with_model)]


def lost_weights(demand: ModelDemand, present: Sequence[Offer], gone: Sequence[Offer]) -> str:
    """Name the devices that left with weights which the others cannot get, or return ""."""
    with_model = [offer for offer in present if offer.model.hash == demand.model]
    unserved = demand.all_lots
    for offer in with_model:
        unserved &= ~from_bytes(offer.model.serving)
    had = [
        o for o in gone if any(each.release.model == demand.model for each in o.device.installed)
    ]
    if not (unserved and had and any(offer.model.failing for offer in with_model)):
        return ""
    names = _names([o for o in had if from_bytes(o.model.serving) & unserved] or had)
    return (
        f"Some weights of {demand.name} cannot be loaded, and left with {names}. Bring that back,"
        " or remove the model and add it again"
    )


def lost_table(demand: ModelDemand, present: Sequence[Offer], gone: Sequence[Offer]) -> str:
    """Explain that parts of the model's embedding table are on no present device, or return ""."""
    tables = _tables(demand, present)
    if not tables or any(offer.model.opening for offer in present):
        return ""
    own = tables[0][1]
    lost = (1 << own.parts) - 1 & ~reduce(or_, (from_bytes(table.held) for _, table in tables))
    if not lost:
        return ""
    had = [offer for offer, table in _tables(demand, gone) if from_bytes(table.held) & lost]
    remedy = (
        f"Bring back {_names(had)}, or repair" if had else "Start a device that has it, or repair"
    )
    return (
        f"No present device has {_size(lost, own)} of the embedding table of {demand.name}."
        f" {remedy} the model: run its `coeld model add` again"
    )


def table_at_risk(demand: ModelDemand | None, present: Sequence[Offer]) -> str:
    """Explain that only one of several devices has parts of the model's embedding table, and that
    the others have no room for them; or return ""."""
    tables = _tables(demand, present) if demand else []
    once = twice = 0
    for _, table in tables:
        twice |= once & from_bytes(table.held)
        once |= from_bytes(table.held)
    single = once & ~twice
    lacking = [(offer, table) for offer, table in tables if single & ~from_bytes(table.held)]
    if not lacking or not all(table.full for _, table in lacking):
        return ""
    return (
        f"{_size(single, lacking[0][1])} of the embedding table is on one device only, and answers"
        " stop if that fails. Free disk space on"
        f" {_names([offer for offer, _ in lacking])}, or raise the store's size limit if it has one"
    )


def _tables(demand: ModelDemand, offers: Sequence[Offer]) -> list[tuple[Offer, TableHolding]]:
    """Return what the devices with the model hold of its table, or [] until all have said so."""
    with_model = [offer for offer in offers if offer.model.hash == demand.model]
    found = [(offer, offer.model.table) for offer in with_model if offer.model.table]
    return found if len(found) == len(with_model) else []


def _size(parts: int, table: TableHolding) -> str:
    return f"{max(1, round(parts.bit_count() * table.part_bytes / 1e6)):,} MB"


def _settings(with_model: Sequence[Offer]) -> Iterator[str]:
    apart = [offer for offer in with_model if offer.device.spans_off]
    if 0 < len(apart) < len(with_model):
        yield (
            f"swarm.spans is false on {_names(apart)} and true on others: no layout has"
            " pipeline stages. Set it to the same on all"
        )


def _budgets(demand: ModelDemand, with_model: Iterable[Offer]) -> Iterator[str]:
    for offer in with_model:
        if offer.budget_bytes < demand.trunk_bytes:
            yield (
                f"{_names([offer])} may use {offer.budget_bytes / 1e6:.0f} MB of memory,"
                f" but {demand.name} takes {demand.trunk_bytes / 1e6:.0f} MB on every device that"
                " answers: it holds no experts. Free memory there, or raise its budget if it has"
                " a fixed one"
            )


def _names(offers: Sequence[Offer]) -> str:
    return listed(sorted(offer.device.name or str(offer.origin) for offer in offers))


def listed(names: Sequence[str]) -> str:
    more = len(names) - NAMED_MAX
    shown = ", ".join(names[:NAMED_MAX])
    return f"{shown} and {more} more" if more > 0 else shown
