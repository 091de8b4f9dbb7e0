"""What the market knows of the devices, from what they say of themselves. Pure.

A proposal must come out alike at all devices, so it depends on gossiped records alone. Measured
figures in them are steps, not wobbling numbers (coeld.swarm.perception.telling). When more devices
hold the model than are needed for it twice, or can share a layer, the fastest are considered and
the others only bid; so does a device that is far slower than those that suffice. Of the others,
those that are asked for much count as askers: where lots should be depends on who asks.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from coeld.common.facts import ModelDemand
from coeld.common.records import OFFERED, MeasuredLink, Rates, Record
from coeld.common.shares import SHARDS_MAX
from coeld.swarm.deployment.cost import (
    CUT_US,
    LAN,
    ROW_SPEED,
    Device,
    Link,
    Links,
    crowds_percent,
    gpu_speeds,
)
from coeld.swarm.deployment.offloading import with_offloading
from coeld.swarm.deployment.placing import Facts, tie
from coeld.swarm.deployment.widths import capacity, must_narrow, usable_bytes

CONSIDERED_MAX: Final = 64
"""Devices in a proposal."""
ENOUGH: Final = 2
"""Times the model's lots: room beyond this is not considered."""
UNNEEDED: Final = 5
"""Times slower than the slowest of those that have room for the model: such a device only bids."""
SPARING: Final = 16
"""How much slower a device on a low battery counts: it takes what nobody else can."""
STRANGER: Final = 4096
"""Tokens per hour, about one a second, that are expected of every device before it is asked: a few
requests change little, steady work does."""
WEIGHT_MAX: Final = 256
"""Nobody claims more of the swarm for itself."""


offer = attrgetter("origin", *OFFERED)
"""What facts are made of."""


def facts_of(
    demand: ModelDemand, records: Iterable[Record], spans: bool = True, copies: int = 1
) -> Facts:
    """The facts behind a proposal, from the records of the devices that have the model open."""
    everybody = list(records)
    chosen = considered(demand, everybody)
    known = {record.origin for record in chosen}
    rest = [(-weight(r.asked.rates), r.origin, r) for r in everybody if r.origin not in known]
    askers = [
        msgspec.structs.replace(record, memory_budget_bytes=0)
        for negative, _, record in sorted(rest)[: CONSIDERED_MAX - len(chosen)]
        if negative < -1
    ]
    facts = facts_among(demand, [*chosen, *askers], spans)
    return facts if facts.offloading else dataclasses.replace(facts, copies=copies)


def facts_among(demand: ModelDemand, records: Iterable[Record], spans: bool = True) -> Facts:
    """The facts about exactly these devices."""
    some = sorted(records, key=lambda record: record.origin)
    rooms = [max(0, record.memory_budget_bytes - demand.trunk_bytes) for record in some]
    narrow = not any(record.stays_wide for record in some) and must_narrow(demand, rooms)
    crowds = crowds_percent([record.cores for record in some])
    devices = tuple(
        Device(
            record.origin,
            room if narrow else usable_bytes(record.memory_budget_bytes, demand),
            *_speeds(demand, record),
            weight=weight(record.asked.rates),
            cut_us=record.cut_us or CUT_US,
            crowd_percent=crowd,
        )
        for record, room, crowd in zip(some, rooms, crowds, strict=True)
    )
    measured = all(record.can_step for record in some)
    if offloading := with_offloading(demand, devices, [*map(_disk, some)], narrow):
        devices, narrow = offloading, False
    return Facts(demand, devices, _links(some), spans=spans, narrow=narrow, measured=measured)


def _disk(record: Record) -> tuple[int, int]:
    return record.offload_bytes, max(1, record.offload_mb_per_s // SPARING**record.sparing)


def _links(records: Sequence[Record]) -> Links:
    """LAN where nobody told of the link."""
    index = {record.origin: i for i, record in enumerate(records)}
    told = {
        (i, index[link.node]): link
        for i, record in enumerate(records)
        for link in record.links
        if link.node in index
    }
    rows = [[LAN] * len(records) for _ in records]
    for i, j in told:
        for a, b in ((i, j), (j, i)):
            rows[a][b] = both_ways(told.get((a, b)), told.get((b, a))) or LAN
    return tuple(map(tuple, rows))


def both_ways(out: MeasuredLink | None, back: MeasuredLink | None) -> Link | None:
    """The link of a device that measured `out`, to one that measured `back`. The round trip is the
    asker's own if it knows one; bandwidth is the mean of both directions. None: nobody knows."""
    one, other = out or back, back or out
    if one is None or other is None:
        return None
    rate = 2 * one.mb_per_s * other.mb_per_s // (one.mb_per_s + other.mb_per_s)
    return Link(one.rtt_us, rate)


def considered(demand: ModelDemand, records: Iterable[Record]) -> list[Record]:
    """Whom a proposal may give lots: the fastest, until there is room enough, and beyond that
    as many as can share a layer, once their links are known.

    Where the fast ones have room for the model as it is stored, who is far slower could only make
    it slower: with its room whole layers might fit where parts did, and be placed at it. Until
    then all room counts, however slow: a slow layer answers later, a narrow one answers worse.
    """
    ranked = sorted(records, key=lambda r: (-_speeds(demand, r)[0], -tie(r.origin, 0), r.origin))
    lots, rooms = demand.layers * demand.experts, 0
    chosen: list[Record] = []
    for record in ranked[:CONSIDERED_MAX]:
        may_share = record.can_step and not record.spans_off and len(chosen) < SHARDS_MAX
        if rooms >= ENOUGH * lots and len(chosen) >= ENOUGH and not may_share:
            continue
        if rooms >= lots and UNNEEDED * _speeds(demand, record)[0] < _speeds(demand, chosen[-1])[0]:
            break
        chosen.append(record)
        rooms += capacity(record.memory_budget_bytes, demand)
    return chosen


def takes_as_long(record: Record, other: Record) -> bool:
    """Whether a device runs layers for requests as long as another's; 0: as long as the model's."""
    return not record.context_tokens or 0 < other.context_tokens <= record.context_tokens


def weight(rates: Rates) -> int:
    """How much of the swarm's work a device asks for, relative to one that nobody asks (1).

    A prompt's row counts an eighth of a generated token: many share one reading of the weights.
    """
    tokens = rates.tokens + rates.prompt_tokens // ROW_SPEED
    return min(WEIGHT_MAX, 1 + tokens // STRANGER)


def _speeds(demand: ModelDemand, record: Record) -> tuple[int, int]:
    """In decode, and with many rows (0: unknown), at the price of a device's energy."""
    price = SPARING if record.sparing else 1
    decode, rows = record.kernel_mb_per_s, record.row_mb_per_s
    if record.gpu:
        decode, rows = gpu_speeds(demand, record.gpu, record.memory_budget_bytes, decode)
    return decode // price, rows // price


def trunk_complaint(demand: ModelDemand | None, budget_bytes: int) -> str:
    """What to say when not even the trunk fits; it is loaded all the same, to answer with."""
    if demand is None or budget_bytes >= demand.trunk_bytes:
        return ""
    return (
        f"the memory budget of {budget_bytes} bytes is smaller than what {demand.name} needs on"
        f" every device that answers ({demand.trunk_bytes} bytes, held anyway): this device takes"
        " no experts. Raise memory.budget_mb"
    )
