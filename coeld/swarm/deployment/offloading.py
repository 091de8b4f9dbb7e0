"""Which devices read experts from disk, and how many, when the model exceeds all memory. Pure.

A device that offloads needs memory only for what its lots carry, and for a pool of the most popular
experts. Each device first gets the layers that fit in its memory; every further layer goes where it
adds the least time to a token. The placement then treats these quotas as if they were memory.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from coeld.common.facts import ModelDemand
from coeld.common.lot_sets import LOTS_PER_RECORD_MAX
from coeld.swarm.deployment.cost import PERMILLE, Device, experts_ns
from coeld.swarm.deployment.widths import must_narrow

SLOWDOWN_MAX: Final = 4
"""If offloading makes a token so many times slower, experts are requantized where that suffices."""


def lots_max(demand: ModelDemand, room_bytes: int, disk_bytes: int) -> int:
    """How many lots a device can serve from a disk of that size, with that memory beside its
    trunk."""
    lots = demand.layers * demand.experts
    by_memory = (room_bytes - demand.pool_bytes_min) // max(1, demand.carried_bytes)
    by_disk = (disk_bytes - demand.trunk_bytes - lots * demand.carried_bytes) // demand.expert_bytes
    return max(0, min(lots, by_memory, by_disk, LOTS_PER_RECORD_MAX))


def with_offloading(
    demand: ModelDemand, devices: Sequence[Device], disks: Sequence[tuple[int, int]], narrow: bool
) -> tuple[Device, ...] | None:
    """The devices with their quotas as memory. `disks`: size in bytes and MB/s, 0 for a device that
    does not offload. `narrow`: requantizing is allowed. None: nobody should offload."""
    rooms = [device.memory_bytes for device in devices]
    if not any(map(all, disks)) or sum(map(demand.lots_in, rooms)) >= len(demand.lots()):
        return None
    able = [replace(d, disk_mb_per_s=speed) for d, (_, speed) in zip(devices, disks, strict=True)]
    sizes = (size if speed else 0 for size, speed in disks)
    most = [lots_max(demand, *each) // demand.experts for each in zip(rooms, sizes, strict=True)]
    if (quotas := _quotas(demand, able, most)) is None:
        return None
    shares = [*zip(able, quotas, strict=True)]
    in_memory_ns = sum(n * _layer_ns(demand, replace(d, disk_mb_per_s=0), n) for d, n in shares)
    token_ns = sum(n * _layer_ns(demand, device, n) for device, n in shares)
    if narrow and token_ns > SLOWDOWN_MAX * in_memory_ns and must_narrow(demand, rooms):
        return None
    return tuple(_owning(demand, *share) for share in shares)


def _quotas(
    demand: ModelDemand, devices: Sequence[Device], most: Sequence[int]
) -> list[int] | None:
    """Layers of each device. None: memories or disks are too small even so."""
    counts = [demand.lots_in(device.memory_bytes) // demand.experts for device in devices]

    def added_ns(at: int) -> tuple[int, int]:
        now, then = (n * _layer_ns(demand, devices[at], n) for n in (counts[at], counts[at] + 1))
        return then - now, counts[at]

    for _ in range(demand.layers - sum(counts)):
        if not (free := [at for at, count in enumerate(counts) if count < most[at]]):
            return None
        counts[min(free, key=added_ns)] += 1
    return counts


def _layer_ns(demand: ModelDemand, device: Device, layers: int) -> int:
    """Of one of so many that a device owns."""
    shared = demand.attention_bytes + (demand.trunk_bytes + demand.head_bytes) // demand.layers
    owner = _owning(demand, device, layers) if device.disk_mb_per_s else device
    return device.read_ns(shared) + experts_ns(demand, owner, demand.used * demand.expert_bytes)


def _owning(demand: ModelDemand, device: Device, layers: int) -> Device:
    lots = layers * demand.experts
    if lots <= demand.lots_in(device.memory_bytes):
        return replace(device, disk_mb_per_s=0)
    pool_bytes = device.memory_bytes - lots * demand.carried_bytes
    resident = min(PERMILLE, PERMILLE * pool_bytes // (lots * demand.expert_bytes))
    room = layers * max(demand.layer_bytes) + demand.lot_bytes + demand.reserve_bytes
    return replace(device, memory_bytes=room, resident_permille=resident)
