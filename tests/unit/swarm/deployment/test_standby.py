"""A device's store must hold its share and all its standby blocks at the same time."""

from itertools import permutations

import pytest

from coeld.ids import ModelHash
from coeld.sizing.facts import ModelDemand
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from coeld.swarm.deployment.standby import standby_for
from coeld.wire.layout import Block, shares

LAYERS, EXPERTS, LOT_BYTES = 12, 32, 10**6
DEMAND = ModelDemand(ModelHash("5e" * 32), "m", LAYERS, EXPERTS, LOT_BYTES, 0, 0, 1024, shards=4)
TOTAL = LAYERS * EXPERTS * LOT_BYTES
NODES = [f"{number:016x}" for number in range(4)]
GROUP = [Block(node, 0, LAYERS, 96 * at, 96 * (at + 1)) for at, node in enumerate(NODES)]
PIPELINE = [Block(node, 3 * at, 3 * (at + 1), 0, 96) for at, node in enumerate(NODES)]


def standby(blocks, memory_share, disk_shares):
    devices = {
        node: FleetDevice(int(memory_share * TOTAL), 3000, disk_bytes=int(share * TOTAL))
        for node, share in zip(NODES, disk_shares, strict=True)
    }
    return standby_for(Fleet(DEMAND, devices, {}), blocks, 0)


@pytest.mark.parametrize("blocks", [GROUP, PIPELINE], ids=["group", "pipeline"])
@pytest.mark.parametrize("memory_share", [0.26, 0.6])
@pytest.mark.parametrize("disk_shares", sorted({*permutations([2, 0.4, 0, 0])}), ids=str)
def test_a_small_store_gets_no_more_than_it_holds(blocks, memory_share, disk_shares):
    """A size of 0 is that of a device that has just joined, and has not measured its disk."""
    found = standby(blocks, memory_share, disk_shares)
    assert [sum(part.size for part in parts) for parts in found] == [b.size for b in blocks]
    held = shares([*blocks, *(part for parts in found for part in parts)], EXPERTS)
    assert DEMAND.bytes_of(held[NODES[disk_shares.index(0.4)]]) <= 0.4 * TOTAL


@pytest.mark.parametrize("blocks", [GROUP, PIPELINE], ids=["group", "pipeline"])
def test_every_block_has_a_standby_even_if_no_store_has_room(blocks):
    found = standby(blocks, 0.26, [0.26] * 4)
    assert [sum(part.size for part in parts) for parts in found] == [b.size for b in blocks]
