"""Standby blocks fit their devices' stores, and their memory if another device has every lot."""

import random
from dataclasses import replace
from itertools import permutations

import pytest

from coeld.ids import ModelHash
from coeld.sizing.facts import ModelDemand, buffer_bytes
from coeld.swarm.deployment.context import with_context
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from coeld.swarm.deployment.standby import standby_for
from coeld.swarm.update.holdings import Holdings, Wish
from coeld.wire.layout import Block, Layout, shares
from lab.sizes import sized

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


def resident_lots(fleet, layout, node):
    """Return what a device keeps in memory by the daemon's own rules."""
    memory, own = fleet.devices[node].memory_bytes, shares(layout.primary, EXPERTS)[node]
    wish = Wish(
        memory,
        2 * TOTAL,
        needed=own,
        standby=fleet.demand.all_lots if memory >= TOTAL else layout.standby_lots(node),
        cache_bytes=dict(layout.cache_bytes)[node],
    )
    return Holdings(fleet.demand).allocate(wish).warm


@pytest.mark.parametrize("blocks", [GROUP, PIPELINE], ids=["group", "pipeline"])
def test_no_takeover_reads_what_two_holders_have_in_memory(blocks):
    demand = replace(DEMAND, kv_bytes_per_token=12_288, context_max=8192)
    for seed in range(sized(100, 2000)):
        rng = random.Random(seed)
        sizes = [rng.uniform(*bounds) for bounds in [(2, 3), (0.26, 0.9)] * 2]
        rng.shuffle(sizes)
        devices = {
            node: FleetDevice(
                int(size * TOTAL),
                rng.randrange(1000, 9000),
                disk_bytes=2 * TOTAL,
                spare_bytes=demand.overhead_bytes(True) + buffer_bytes(demand),
                cache_bytes=rng.randrange(TOTAL // 100, TOTAL // 4),
            )
            for node, size in zip(NODES, sizes, strict=True)
        }
        fleet = Fleet(demand, devices, {})
        found = standby_for(fleet, blocks, 0)
        layout = with_context(fleet, Layout(EXPERTS, (), tuple(blocks), found))
        assert [sum(p.size for p in parts) for parts in found] == [b.size for b in blocks], seed
        for node in NODES:
            assert not layout.standby_lots(node) & ~resident_lots(fleet, layout, node), seed


@pytest.mark.parametrize("blocks", [GROUP, PIPELINE], ids=["group", "pipeline"])
def test_the_block_of_the_only_complete_holder_gets_the_others_memory_first(blocks):
    """The others have room for a third of that block each, and for no second one."""
    sizes = 0.36, 0.36, 0.36, 2
    devices = {
        node: FleetDevice(
            int(size * TOTAL), 3000, disk_bytes=2 * TOTAL, spare_bytes=10 * TOTAL, cache_bytes=1
        )
        for node, size in zip(NODES, sizes, strict=True)
    }
    fleet = Fleet(DEMAND, devices, {})
    layout = with_context(fleet, Layout(EXPERTS, (), tuple(blocks), standby_for(fleet, blocks, 0)))
    for node in NODES:
        assert not layout.standby_lots(node) & ~resident_lots(fleet, layout, node)


def test_ranks_with_memory_to_spare_still_divide_a_block_evenly():
    devices = {
        node: FleetDevice(int(size * TOTAL), 3000, spare_bytes=10 * TOTAL)
        for node, size in zip(NODES, (2, 0.6, 0.6, 0.6), strict=True)
    }
    found = standby_for(Fleet(DEMAND, devices, {}), GROUP, 0)
    assert [[part.size for part in parts] for parts in found] == [[32, 32, 32]] * 4
