"""Simulated swarms of planned devices with many users, and the speed that each user gets."""

from collections import Counter
from dataclasses import dataclass, replace

from coeld.agent.forwarding.choice import RequestOutline, by_finish, candidates
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.ids import NodeId
from coeld.planning.fleet import Machine, read_fleet
from coeld.settings.engine import EngineSettings
from coeld.sizing.facts import ModelDemand, NodeConfig, Resources
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import fleet_of
from coeld.swarm.deployment.price import times
from coeld.swarm.events import Tick
from coeld.swarm.sim.device import Spec
from coeld.swarm.summary import route_of
from coeld.wire.copying import updated
from coeld.wire.workload import DEFAULT_WORKLOAD
from lab.simulation.fleets import world_of
from lab.simulation.simulated import World

CONFIG = NodeConfig(
    heartbeat_ms=60_000,
    silence_ms=300_000,
    forget_ms=3_000_000,
    requests_max=EngineSettings().requests_max,
    requests_per_stage=True,
)
"""The admission is a daemon's default. Heartbeats are rare, since they are most of the cost."""
OUTLINE = RequestOutline(prompt_tokens=128, answer_tokens=256)


@dataclass(frozen=True, slots=True)
class ProfiledSpec(Spec):
    """Adds the figures of a profile that a plain simulated device leaves unmeasured."""

    row_mb_per_s: int = 0
    cut_us: int = 0

    @classmethod
    def of(cls, machine: Machine) -> "ProfiledSpec":
        speeds = {"row_mb_per_s": machine.row_mb_per_s, "cut_us": machine.cut_us}
        return cls(machine.budget_bytes, machine.kernel_mb_per_s, 800, **speeds)

    def resources(self) -> Resources:
        return replace(Spec.resources(self), row_mb_per_s=self.row_mb_per_s, cut_us=self.cut_us)


def planned_world(demand: ModelDemand, devices: str, seed: int = 0) -> World:
    """Return a world of devices such as "20xraspberry-pi-5", with SSDs. None has started."""
    machines = read_fleet(devices)
    specs = [*map(ProfiledSpec.of, machines)]
    return world_of(seed, demand, specs, machines[0].usual_link, config=CONFIG)


def set_users(world: World, users: int) -> None:
    """Give all devices the summary that hours with so many users would leave."""
    for device in world.up():
        slot = device.node.slots[0]
        slot.workload_meter.summary = summary = DEFAULT_WORKLOAD._replace(users=users)
        slot.advertise(updated(slot.record, workload=summary))
        world.feed(device, Tick())


def slowest_tokens_per_s(world: World, users: int) -> float:
    """Forward so many requests from the first device as a daemon would, and return the decode speed
    of the slowest by the cost model."""
    entry, layout = world.up()[0], world.layout
    speeds = candidates(entry.node.slots[0].swarm, layout, (), ())
    requests = Counter[NodeId]()
    for _ in range(users):
        loads = {node: MemberLoad(requests[node]) for node in speeds}
        requests[by_finish(entry.id, speeds, loads, OUTLINE)[0]] += 1

    def decode_ns(node: NodeId) -> int:
        swarm = world.devices[node].node.slots[0].swarm
        fleet = fleet_of(swarm.demand, swarm.present)
        model = CostModel(fleet, context_tokens=OUTLINE.prompt_tokens)
        return times(model, route_of(swarm, layout, ()), node, requests[node]).decode_ns

    return 1e9 / max(map(decode_ns, +requests))
