"""Adapts a layout to holders that have slowed down, without moving weights. Pure."""

from collections.abc import Collection, Mapping

from coeld.ids import NodeId
from coeld.sizing.facts import FULL_PACE
from coeld.sizing.shares import WORK_MAX
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import EQUAL_WITHIN, fleet_of
from coeld.swarm.deployment.price import Pricing
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import Layout


def changed_works(swarm: Swarm, layout: Layout) -> dict[NodeId, int]:
    """Return the present `Participant.work` of the devices whose pace is not as planned. If real
    passes have shown that the holders differ from the plan, return that of all holders."""
    if corrected := _corrected_works(swarm, layout):
        return corrected
    found = {}
    for each in layout.participants:
        offer = swarm.records.get(each.device)
        if offer and (percent := offer.device.pace.percent) != each.pace_percent:
            found[each.device] = min(WORK_MAX, max(1, each.work * percent // each.pace_percent))
    return found


def _corrected_works(swarm: Swarm, layout: Layout) -> dict[NodeId, int]:
    offers = [swarm.records[node] for node in sorted(layout.holders) if node in swarm.records]
    if not any(each.model.delivery and each.model.delivery.decode_percent for each in offers):
        return {}
    planned = {each.device: each.work for each in layout.participants}

    def is_uneven(works: Mapping[NodeId, int]) -> bool:
        changes = [work / planned[node] for node, work in works.items()]
        return max(changes) > EQUAL_WITHIN * min(changes)

    if not is_uneven({each.origin: each.device.kernel_mb_per_s for each in offers}):
        return {}  # which is usual, and saves building the fleet
    works = {node: each.work for node, each in fleet_of(swarm.demand, offers).devices.items()}
    return works if is_uneven(works) else {}


def left_out(
    swarm: Swarm, layout: Layout, absent: Collection[NodeId] = (), kept: Collection[NodeId] = ()
) -> frozenset[NodeId]:
    """Return the slowed holders without which requests end sooner. Standbys replace the `absent`
    ones already. A single holder stays: requests go to a replica if that is faster.

    The `kept` ones are not priced again. Their speed is not measured while they are slowed, so a
    correction of the others' speeds would only make them look better. Nor is a throttled holder
    priced if its standby can take its part of their machine's memory bandwidth."""
    without = swarm.gone(layout).union(absent)
    paces = {node: swarm.records[node].device.pace for node in layout.holders - without}
    slowed = sorted((pace, node) for node, pace in paces.items() if pace.percent < 100)
    if not slowed or len(paces) == 1 or layout.blocks(without) is None:
        return frozenset()
    offers = [swarm.records[node] for node in sorted(layout.devices - without)]
    pricing = Pricing(CostModel(fleet_of(swarm.demand, offers, swarm.workload), layout.offloading))

    def request_ns(nodes: Collection[NodeId]) -> int:
        return pricing.on_blocks(layout.blocks(nodes) or (), swarm.workload.users).request_ns

    for pace, node in slowed:
        fewer = without | {node}
        if (
            swarm.can_run(layout, fewer, offloading=False)
            and swarm.is_replaced(layout, node, without)
            and (pace.lasting or _is_standby_in_memory(swarm, layout, node))
            and (
                node in kept
                or (not pace.busy and _has_standby_on_its_machine(swarm, layout, node, without))
                or request_ns(fewer) < request_ns(without)
            )
        ):
            without = fewer
    return without.intersection(paces)


def _has_standby_on_its_machine(
    swarm: Swarm, layout: Layout, node: NodeId, without: Collection[NodeId]
) -> bool:
    """Check that all its standbys are holders at full pace on its own machine. Such daemons share
    the memory bus, so each is faster when the other computes less. Then the pace understates a
    slowdown, and the speed of the standby's passes understates its speed alone."""
    machine = swarm.records[node].device.cores.machine
    standbys = [other for other in layout.devices if layout.standby_lots(other, [node])]
    return bool(machine and standbys) and all(
        other in layout.holders
        and other not in without
        and swarm.records[other].device.cores.machine == machine
        and swarm.records[other].device.pace == FULL_PACE
        for other in standbys
    )


def _is_standby_in_memory(swarm: Swarm, layout: Layout, node: NodeId) -> bool:
    owned, caches = swarm.shares(layout), dict(layout.cache_bytes)

    def holds_all(other: NodeId) -> bool:
        lots = owned.get(other, 0) | layout.standby_lots(other)
        size = swarm.demand.bytes_of(lots, layout.requantized_lots)
        return size + caches.get(other, 0) <= swarm.room_bytes(other)

    return all(holds_all(other) for other in layout.devices if layout.standby_lots(other, [node]))
