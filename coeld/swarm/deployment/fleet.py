"""Builds the planner's input: the offers of the devices, taken from their records. Pure.

In a large swarm the fastest 8 devices take part, and more until they have room for the model
ROOM_WANTED times. These are the *core*. With several users, further devices join it, up to 8 for
each user and 64 in all. Speeds within a factor of EQUAL_WITHIN count as equal, so that equal
devices get equal shares.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import median_low
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.facts import FULL_PACE, CoreShare, GpuOffer, ModelDemand, Pace
from coeld.sizing.shares import GROUP_MAX, SHARDS_MAX, WORK_MAX
from coeld.wire.copying import updated
from coeld.wire.layout import PARTICIPANTS_MAX, Standing
from coeld.wire.offer import Offer
from coeld.wire.records import MeasuredLink
from coeld.wire.routes import active_max
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary

CUT_US: Final = 150
"""This stands in for `FleetDevice.cut_us` where it has not been measured."""
ROW_SPEED: Final = 8
"""Unless it was measured, a device computes this many tokens while it reads a weight once."""
FAST_LINK_US: Final = 2000
"""No round trip within a tensor-parallel group may take longer. Slower links are wireless as a
rule: they lose packets, all ranks wait for each, and the price can only guess how often."""
ROOM_WANTED: Final = 2
"""In a large swarm, slower devices take no part in a round once the faster ones have room for this
many copies of the model."""
EQUAL_WITHIN: Final = 1.25
"""Speeds that differ by less count as equal: measurements vary by ±10 %."""
INCUMBENT_BONUS: Final = 3
"""A device must be so many times as fast as a participant to displace it: more than noise."""


class FleetLink(NamedTuple):
    rtt_us: int
    mb_per_s: int

    def carry_ns(self, sent_bytes: int) -> int:
        return sent_bytes * 1000 // max(1, self.mb_per_s)


LAN: Final = FleetLink(300, 110)
"""Every link that no record describes is assumed to be gigabit Ethernet."""


@dataclass(frozen=True, slots=True)
class FleetDevice:
    """Holds one device's offer. A megabyte per second is a byte per microsecond."""

    memory_bytes: int
    """Lots may take this much: the budget less the trunk."""
    mb_per_s: int
    """It reads weights at this speed in decode."""
    row_mb_per_s: int = 0
    """It does this many multiply-adds per microsecond in prefill, in any number of bits; 0 means
    ROW_SPEED × mb_per_s."""
    cut_us: int = CUT_US
    """Serving a call from another device takes this much processor time; making one takes twice
    that."""
    crowd_percent: int = 100
    """This exceeds 100 where several devices share the cores of one machine."""
    disk_bytes: int = 0
    """Its store may hold this much; 0 means that it does not offload experts."""
    disk_mb_per_s: int = 0
    standing: Standing = Standing.READY
    asks: bool = True
    """It may coordinate requests."""
    spare_bytes: int = 0
    cache_bytes: int = 0
    """`Resources` explains these two."""
    pace: Pace = FULL_PACE
    """Its speeds include this."""
    requests_max: int = 0
    """It coordinates at most this many requests at once; 0 means no limit."""
    requests_per_stage: bool = False
    """That limit applies to each stage of its route."""

    def read_ns(self, read_bytes: int, multiply_adds: float = 0) -> int:
        reading = read_bytes * 1000 // max(1, self.mb_per_s)
        return max(reading, int(multiply_adds) * 1000 // max(1, self.row_speed))

    @property
    def row_speed(self) -> int:
        return self.row_mb_per_s or ROW_SPEED * self.mb_per_s

    @property
    def work(self) -> int:
        """Return its decode speed while the other devices compute, too."""
        return min(WORK_MAX, max(1, self.mb_per_s * 100 // self.crowd_percent))


@dataclass(frozen=True)
class Fleet:
    demand: ModelDemand
    devices: Mapping[NodeId, FleetDevice]
    links: Mapping[tuple[NodeId, NodeId], FleetLink] = field(default_factory=dict)
    """This maps (source, target) to the link, where that is not LAN."""
    pipelines: bool = True
    """Layouts may have several stages."""
    requantizes: bool = True
    """Layers may lose bits where memory is short."""
    miss_exponent: float = 0
    """This is k: with a share x of the experts on disk, a token misses xᵏ of its own. It is 0 until
    measured."""
    workload: WorkloadSummary = DEFAULT_WORKLOAD
    released: frozenset[NodeId] = frozenset()
    """These devices are present, but take no part any more because there are fewer users."""
    loaded_percent: int = field(default=100, compare=False)
    """This part of the model is in memory. Weights that are not loaded yet cost nothing to move."""

    def admitted(self, coordinator: NodeId, stages: int, requests: int) -> int:
        """Count how many of some requests a device runs at once on a route of so many stages."""
        device = self.devices[coordinator]
        limit = active_max(device.requests_max, stages, device.requests_per_stage)
        return min(requests, limit or requests)

    def link(self, source: NodeId, target: NodeId) -> FleetLink:
        return self.links.get((source, target), LAN)

    def can_group(self, nodes: Collection[NodeId]) -> bool:
        """Check that all links among these devices are known to be fast."""
        if len(nodes) == 1:
            return True
        measured = all(self.devices[node].standing is not Standing.UNMEASURED for node in nodes)
        fast = all(self._slow_peers[node].isdisjoint(nodes) for node in nodes)
        return measured and fast and len(nodes) <= GROUP_MAX

    @cached_property
    def _slow_peers(self) -> Mapping[NodeId, set[NodeId]]:
        """Map each device to those that it reaches too slowly for a group."""
        found = defaultdict[NodeId, set[NodeId]](set)
        for (source, target), link in self.links.items():
            if link.rtt_us > FAST_LINK_US:
                found[source].add(target)
        return found


def fleet_of(
    demand: ModelDemand, records: Collection[Offer], workload: WorkloadSummary = DEFAULT_WORKLOAD
) -> Fleet:
    crowds = crowds_percent([record.device.cores for record in records])
    devices = {r.origin: _device(demand, r, c) for r, c in zip(records, crowds, strict=True)}
    measured = {(r.origin, k.node): k for r in records for k in r.device.links if k.node in devices}
    pairs = {pair for a, b in measured for pair in ((a, b), (b, a))}
    links = {(a, b): both_ways(measured.get((a, b)), measured.get((b, a))) or LAN for a, b in pairs}
    pipelines = not any(record.device.spans_off for record in records)
    requantizes = not any(record.device.requantize_off for record in records)
    exponent = miss_exponent(records)
    return Fleet(demand, leveled(devices), links, pipelines, requantizes, exponent, workload)


def leveled(devices: Mapping[NodeId, FleetDevice]) -> dict[NodeId, FleetDevice]:
    """Replace each speed by the median of those near it, so that equal devices get equal shares."""

    def level(device: FleetDevice, speed: Callable[[FleetDevice], int]) -> int:
        own = speed(device)
        speeds = map(speed, devices.values())
        return median_low(n for n in speeds if own / EQUAL_WITHIN <= n <= own * EQUAL_WITHIN)

    return {
        node: replace(
            device,
            mb_per_s=level(device, lambda each: each.mb_per_s),
            row_mb_per_s=level(device, lambda each: each.row_mb_per_s),
            cut_us=level(device, lambda each: each.cut_us),
        )
        for node, device in devices.items()
    }


def miss_exponent(records: Iterable[Offer]) -> float:
    return median_low(
        [record.model.miss_exponent for record in records if record.model.miss_exponent] or [0]
    )


def _device(demand: ModelDemand, record: Offer, crowd_percent: int) -> FleetDevice:
    return FleetDevice(
        max(0, record.budget_bytes - demand.trunk_bytes),
        *_speeds(demand, record),
        cut_us=record.device.cut_us or CUT_US,
        crowd_percent=crowd_percent,
        disk_bytes=record.device.offload_bytes,
        disk_mb_per_s=record.device.offload_mb_per_s,
        standing=standing_of(record),
        spare_bytes=record.device.spare_bytes,
        cache_bytes=record.device.cache_bytes,
        pace=record.device.pace,
        requests_max=record.device.requests_max,
        requests_per_stage=record.device.requests_per_stage,
    )


def standing_of(record: Offer) -> Standing:
    if record.device.sparing or record.model.failing or record.device.relapses.unplaced:
        return Standing.LAST_RESORT
    return Standing.READY if record.device.probed else Standing.UNMEASURED


def lasting_offer(record: Offer) -> Offer:
    """Return an offer without a slowdown that may be a mere burst."""
    if record.device.pace.lasting or record.device.pace == FULL_PACE:
        return record
    return Offer(updated(record.device, pace=FULL_PACE), record.model)


def participants(
    demand: ModelDemand, records: Iterable[Offer], incumbents: Collection[NodeId], users: int = 1
) -> list[Offer]:
    """Return the lasting offers of the devices that take part in a round. One that keeps failing
    takes part only if the others cannot serve the model, however fast it is."""

    def order(record: Offer) -> tuple[bool, int, NodeId]:
        speed, _ = _speeds(demand, record)
        if record.origin in incumbents:
            speed *= INCUMBENT_BONUS
        return standing_of(record) is Standing.LAST_RESORT, -speed, record.origin

    ranked = sorted(map(lasting_offer, records), key=order)
    sound = [each for each in ranked if not each.device.relapses.unplaced]
    if len(sound) < len(ranked) and not demand.missing_bytes(_servable(demand, o) for o in sound):
        ranked = sound
    count = taking_part(demand, [r.budget_bytes - demand.trunk_bytes for r in ranked])
    return ranked[: max(count, usable_by(users))]


def _servable(demand: ModelDemand, offer: Offer) -> int:
    room_bytes = max(0, offer.budget_bytes - demand.trunk_bytes)
    return demand.servable_bytes(room_bytes, offer.device.offload_bytes)


def taking_part(demand: ModelDemand, rooms_bytes: Sequence[int]) -> int:
    """Count the core of a round, given the room of each device with the fastest first: as many as
    can share a layer, and more until they have room to spare."""
    count = 0
    wanted_bytes = ROOM_WANTED * demand.bytes_of(demand.all_lots)
    for room_bytes in rooms_bytes[:PARTICIPANTS_MAX]:
        if wanted_bytes > 0 or count < SHARDS_MAX:
            count += 1
            wanted_bytes -= demand.usable_bytes(room_bytes)
    return count


def usable_by(users: int) -> int:
    """Count the devices that so many requests can keep busy: a whole group for each."""
    return min(users * SHARDS_MAX, PARTICIPANTS_MAX)


def both_ways(out: MeasuredLink | None, back: MeasuredLink | None) -> FleetLink | None:
    """Combine what a device measured (`out`) with what its peer measured (`back`): its own round
    trip if it knows one, and the mean bandwidth. Return None if neither has measured the link."""
    one, other = out or back, back or out
    if one is None or other is None:
        return None
    return FleetLink(
        one.rtt_us, 2 * one.mb_per_s * other.mb_per_s // (one.mb_per_s + other.mb_per_s)
    )


def _speeds(demand: ModelDemand, record: Offer) -> tuple[int, int]:
    device = record.device
    decode, prefill = device.kernel_mb_per_s, device.row_mb_per_s
    if device.gpu:
        decode, prefill = gpu_speeds(demand, device.gpu, record.budget_bytes, decode)
    return device.pace.of(decode), device.pace.of(prefill)


def gpu_speeds(
    demand: ModelDemand, gpu: GpuOffer, budget_bytes: int, cpu_mb_per_s: int
) -> tuple[int, int]:
    """Return `mb_per_s` and `row_mb_per_s` of a device with a GPU, if it holds all that it can.

    The GPU keeps copies, so its memory adds speed and no room. Where it shares the CPU's memory,
    they have what the weights leave of the budget. Other weights are decoded by the CPU.
    """
    held = max(1, min(budget_bytes, demand.layers * demand.experts * demand.lot_bytes))
    kept = max(0, min(held, gpu.memory_bytes or budget_bytes - held))

    def mean(fast: int, slow: int) -> int:
        return held * fast * slow // (kept * slow + (held - kept) * fast)

    slow = max(1, min(cpu_mb_per_s, gpu.mb_per_s))
    return mean(gpu.mb_per_s, slow), mean(gpu.row_mb_per_s, gpu.streamed_row_mb_per_s)


def crowds_percent(cores: Sequence[CoreShare]) -> list[int]:
    """Return each `FleetDevice.crowd_percent`, given the cores that each computes with. All devices
    of a machine that compute at once take at least as long as its cores need for the sum
    (McNaughton, 1959)."""
    wanted = Counter[int]()
    for machine, percent in cores:
        wanted[machine] += percent
    return [max(100, wanted[machine]) if machine else 100 for machine, _ in cores]
