"""Predicts the speeds of a running swarm with the auction's cost model and the gossiped offers.

`coeld plan --swarm` places the model anew, which may give another layout than the one that runs.
"""

from dataclasses import replace
from itertools import accumulate

from coeld.ids import NodeId
from coeld.planning.fleet import swarm_machines
from coeld.planning.forecast import Workload, node_of, planned_fleet
from coeld.sizing.facts import ModelDemand
from coeld.swarm.deployment.chunks import chunk_gain
from coeld.swarm.deployment.cost import Cost, CostModel
from coeld.wire.layout import Block, StageBlocks, alone
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import RoutesStatus


class Predictor:
    """Predicts from one device's status, with that device as the coordinator."""

    def __init__(self, status: DaemonStatus, demand: ModelDemand) -> None:
        machines, routes = swarm_machines(status), status.node.routes
        names = {machine.node: node_of(at) for at, machine in enumerate(machines)}
        fleet = planned_fleet(demand, machines, Workload())
        self._fleet = replace(fleet, miss_exponent=routes.miss_exponent)
        self._me, self._route = names[status.node.me], _route(routes, names)
        self._offloading = routes.offload_slowdown > 1

    def token(self, prompt: int) -> Cost:
        return CostModel(self._fleet, self._offloading, prompt).token(self._route, self._me)

    def speeds(self, prompt: int, tokens: int) -> list[float]:
        """Return the tokens per second of the device alone with enough memory, and of its route. An
        answer of one token stands for prefill."""
        fleet, me = self._fleet, self._me

        def speed(route: tuple[StageBlocks, ...], offloading: bool) -> float:
            model = CostModel(fleet, offloading, prompt)
            if tokens > 1:
                return 1e9 / sum(model.token(route, me))
            gain = 1 if offloading else chunk_gain(fleet, route, me, prompt)
            return 1e9 * prompt * gain / model.prompt_ns(route, me, prompt)

        whole = alone(me, fleet.demand.layers, fleet.demand.experts)
        return [speed(whole, False), speed(self._route, self._offloading)]


def _route(routes: RoutesStatus, names: dict[NodeId | None, NodeId]) -> tuple[StageBlocks, ...]:
    """Rebuild the blocks of each stage. The cost model needs only their sizes."""
    found = []
    for stage in routes.stages:
        layers = range(stage.first, stage.stop)
        sizes = [
            sum(count for layer, _, count in routes.primary[node] if layer in layers)
            for node in stage.devices
        ]
        blocks = zip(stage.devices, sizes, accumulate(sizes), strict=True)
        found.append(
            tuple(
                Block(names[n], stage.first, stage.stop, end - size, end) for n, size, end in blocks
            )
        )
    return tuple(found)
