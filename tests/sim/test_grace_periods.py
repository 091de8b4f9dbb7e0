"""Which holders get a grace period, and who learns that one is late."""

from dataclasses import replace

import pytest

from coeld.sizing.lot_sets import from_bytes
from coeld.swarm.events import Tick
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from coeld.wire.health import Condition, HealthTable
from lab.simulation.simulated import World

DEMAND = replace(MODEL, layers=12, top_k=2, lot_bytes=40_000_000, hidden=256).carrying()
LAYER = DEMAND.experts * DEMAND.lot_bytes
SLOW, FAST = 20, 2000


class Board(Spec):
    """It measures its disk whether or not it offloads, as a daemon does."""

    def resources(self):
        return replace(super().resources(), disk_mb_per_s=self.disk_mb_per_s)


def is_loading(device) -> bool:
    return device.node.slots[0].placement.holdings.busy


def settled(layers: float, disk_mb_per_s: int, offload: bool = True) -> World:
    """Four devices with memory for so many layers each."""
    budget = DEMAND.trunk_bytes + int(layers * LAYER)
    spec = Board(budget, 4000, disk_mb_per_s, offload_bytes=offload * 10**10)
    world = World(0, [spec] * 4, DEMAND, config=NodeConfig(requantize=False))
    world.watchers.append(checkers.safety)
    world.start_all()
    world.run(20)
    world.run_until(lambda: not any(map(is_loading, world.devices.values())), 300, 1)
    world.run(2)
    checkers.at_rest(world)
    return world


@pytest.mark.parametrize(
    ("layers", "disk", "grace_s"),
    [(4.5, SLOW, 2.0), (4.5, FAST, None), (6.5, SLOW, None), (2, SLOW, None)],
    ids=["slow disk", "fast disk", "standby in memory", "no memory to read into"],
)
def test_only_a_standby_that_can_use_the_time_asks_for_it(layers, disk, grace_s) -> None:
    world = settled(layers, disk)
    expected = dict.fromkeys(world.layout.holders, grace_s) if grace_s else {}
    assert [each.table.grace_s for each in world.devices.values()] == [expected] * 4


def report_late(world, device, nodes) -> None:
    device.node.health = HealthTable(device.id, 1.0, lambda: world.now)
    for node in nodes:
        device.node.health.note(node, Condition.LATE, "late")
    world.feed(device, Tick())


def test_all_engines_learn_of_a_late_holder_which_keeps_its_share() -> None:
    world = settled(4.5, SLOW)
    before, late = world.device(0).table, world.device(3).id
    for nodes in (late,), ():
        report_late(world, world.device(0), nodes)
        world.run(5)
        for table in (each.table for each in world.devices.values()):
            assert (table.late, table.absent, table.layout) == ({*nodes}, set(), before.layout)
            assert table.grace_s == before.grace_s


def test_a_late_holder_without_a_grace_period_is_not_gossiped() -> None:
    world = settled(4.5, FAST)
    report_late(world, world.device(0), [world.device(3).id])
    world.run(5)
    assert not any(each.table.late for each in world.devices.values())


def test_without_offloading_the_standbys_of_a_late_holder_load_its_lots() -> None:
    world = settled(4.5, SLOW, offload=False)

    def unloaded(late) -> list[int]:
        records = {node: each.node.slots[0].record for node, each in world.devices.items()}
        wanted = {node: world.layout.standby_lots(node, [late]) for node in records}
        return [n for n, lots in wanted.items() if lots & ~from_bytes(records[n].serving)]

    late = next(filter(unloaded, sorted(world.layout.holders)))
    asked = next(each for each in world.devices.values() if each.id != late)
    grace_s = asked.table.grace_s[late]
    report_late(world, asked, [late])
    world.run_until(lambda: not unloaded(late), 60)
    assert (asked.table.grace_s[late], asked.table.absent) == (grace_s, set())
