"""Selects the models that fit in the swarm's memory together, and divides it among them. Pure."""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import Final

from coeld.sizing.facts import ModelDemand
from coeld.wire.demand import SLOTS_MAX, CostShape, Installed, Priority, Release, Want
from coeld.wire.records import DeviceRecord

SMALL_PERCENT: Final = 60
"""A device is small if it has at most this part of the largest memory budget."""

Models = Mapping[str, Installed]


def sized(demand: ModelDemand) -> Installed:
    """Describe a chat model by the sizes that decide whether it fits."""
    lots = demand.layers * demand.experts
    return Installed(
        demand.name,
        Release(demand.version, demand.model),
        trunk_bytes=demand.trunk_bytes,
        lots_bytes=lots * demand.lot_bytes,
        least_bytes=lots * (demand.requantized_lot_bytes or demand.lot_bytes),
        offloaded_bytes=lots * demand.carried_bytes + demand.pool_bytes_min,
        slack_bytes=demand.lot_bytes + demand.slack_bytes,
        hidden=demand.hidden,
        shape=CostShape(*(getattr(demand, name) for name in CostShape._fields)),
    )


def missing_bytes(model: Installed, records: Collection[DeviceRecord]) -> int:
    """Return the memory that the swarm lacks for this model, even if no other is open."""
    needed = model.lots_bytes if any(r.requantize_off for r in records) else model.least_bytes
    if any(record.offload_bytes for record in records):
        needed = min(needed, model.offloaded_bytes)
    room = sum(max(0, record.memory_budget_bytes - model.trunk_bytes) for record in records)
    return max(0, needed - room)


def fit_together(models: Collection[Installed], budgets: Iterable[int]) -> bool:
    """Whether all fit as they are stored. One model alone always counts as fitting."""
    room = sum(max(0, budget - sum(map(_fixed_bytes, models))) for budget in budgets)
    fitting = len(models) <= SLOTS_MAX and _lots_bytes(models) <= room
    return fitting or len(models) <= 1


def small_devices(records: Collection[DeviceRecord]) -> list[DeviceRecord]:
    largest = max(record.memory_budget_bytes for record in records)
    return [r for r in records if 100 * r.memory_budget_bytes <= SMALL_PERCENT * largest]


def shares(
    models: Sequence[Installed], records: Sequence[DeviceRecord], fallbacks: Container[str] = ()
) -> list[int]:
    """Divide the first device's budget so that, in the whole swarm, every model gets the same
    fraction of its size. The `fallbacks` get theirs on the small devices first."""
    room = _room_bytes(models, records[0])
    if not room:
        return [records[0].memory_budget_bytes // len(models) for _ in models]
    first = [model for model in models if model.name in fallbacks]
    rest = [model for model in models if model.name not in fallbacks]
    first_bytes = _fallback_bytes(first, rest, records)

    def share(model: Installed) -> int:
        group, size = (first, first_bytes) if model in first else (rest, room - first_bytes)
        return _fixed_bytes(model) + size * model.lots_bytes // max(1, _lots_bytes(group))

    return [*map(share, models)]


def _fallback_bytes(
    fallbacks: Sequence[Installed], others: Sequence[Installed], records: Sequence[DeviceRecord]
) -> int:
    """Return the fallbacks' room on the first device. After a loss of memory they stay whole,
    except for what the others need to finish their answers from disk."""
    models, small = [*fallbacks, *others], small_devices(records)
    total = sum(_room_bytes(models, record) for record in records)
    on_small = sum(_room_bytes(models, record) for record in small)
    finishing = sum(each.offloaded_bytes for each in others if not missing_bytes(each, records))
    size = _lots_bytes(fallbacks)
    quota = max(total * size // max(1, _lots_bytes(models)), min(size, total - finishing))
    own = _room_bytes(models, records[0])
    if records[0] in small:
        return own * min(quota, on_small) // on_small
    return own * max(0, quota - on_small) // (total - on_small)


def _room_bytes(models: Iterable[Installed], record: DeviceRecord) -> int:
    return max(0, record.memory_budget_bytes - sum(map(_fixed_bytes, models)))


def _lots_bytes(models: Iterable[Installed]) -> int:
    return sum(model.lots_bytes for model in models)


def _fixed_bytes(model: Installed) -> int:
    return model.trunk_bytes + model.slack_bytes


def select(
    wants: Iterable[Want], models: Models, budgets: Collection[int], held: Container[str] = ()
) -> list[str]:
    """List the models that should be open, the most wanted first. An IDLE one stays only if every
    device could hold all of them whole: otherwise it would cost the others replicas or speed.
    The `held` models count as fitting together, as long as no other one is added to them."""
    best: dict[str, Want] = {}
    for want in sorted(wants, key=want_order):
        if want.name in models and not models[want.name].dimensions:
            best.setdefault(want.name, want)
    chosen: list[Installed] = []
    for name, want in best.items():
        room = [min(budgets)] if want.priority is Priority.IDLE else budgets
        together = [*chosen, models[name]]
        if all(model.name in held for model in together) or fit_together(together, room):
            chosen = together
    return [model.name for model in chosen]


def want_order(want: Want) -> tuple[int, int, str]:
    order = want.ticket if want.priority is Priority.QUEUED else -want.ticket
    return -want.priority, order, want.name
