"""A device that opens a model late takes the layout in use, however good its own bid would be."""

from dataclasses import replace

from coeld.swarm.deployment.auction import Auction
from coeld.swarm.sim.device import Spec
from coeld.wire.copying import updated
from coeld.wire.offer import Offer
from lab.simulation.simulated import World


def test_a_latecomer_does_not_outbid_the_layout_in_use() -> None:
    world = World(0, [Spec(100_000_000)] * 3)
    world.start_all()
    world.run(10)
    swarm = world.nodes()[0].slots[0].swarm
    roomy = updated(swarm.me.device, memory_budget_bytes=10**10, kernel_mb_per_s=10**6)
    swarm = replace(swarm, present=(Offer(roomy, swarm.me.model), *swarm.present[1:]))
    (latecomer := Auction(world.now)).step(swarm, world.now)
    assert latecomer.best == world.layout
