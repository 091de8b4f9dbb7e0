"""What must hold in every simulated swarm, stated without looking into the nodes' reasoning.

`watch` checks safety at every effect: budgets, and that route tables name only devices which
really loaded the lots. `at_rest` checks liveness after faults have ended: all route tables equal,
everything covered if it fits, and if it does not the right number of missing bytes.
`same_knowledge` compares what everybody knows with the truth, `no_storm` what is said at rest with
what has to be said.
"""

from collections.abc import Iterable

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.routes import RouteTable, Span
from coeld.swarm.deployment.fleet import facts_among
from coeld.swarm.deployment.ways import can_step
from coeld.swarm.events import Effect, LoadLots, Publish, Send, SwapRoutes
from coeld.swarm.perception.neighbours import NEIGHBOURS_MAX
from coeld.swarm.sim.device import Device
from coeld.swarm.sim.world import World

STALE_S = 32.0
"""Longest that anyone may believe in a device that is gone: silence and suspicion, times 8."""


def watch(world: World) -> None:
    """Check safety from now on; violations raise AssertionError where they happen."""
    world.watchers.append(_safety)


def _safety(world: World, device: Device, effect: Effect) -> None:
    if isinstance(effect, Publish | Send):
        return  # what most effects are
    demand = device.demand or world.demand
    if isinstance(effect, LoadLots):
        held, lots = device.serving | device.loading | device.draining, set(effect.lots)
        here = {lot for lot in held & lots if (lot in device.narrow) == effect.narrow}
        assert not here | lots & (device.loading | device.draining | device.changing), (
            f"{device.id} loads what it holds already"
        )
        loaded = sum(demand.size(lot, effect.narrow) for lot in lots)
        used = demand.trunk_bytes + bytes_of(world, device) + loaded
        if device.spec.offload_bytes and not effect.narrow:
            used = demand.trunk_bytes + len(held | lots) * demand.carried_bytes
        assert used <= device.spec.budget_bytes, f"{device.id} loads {used} bytes"
    if isinstance(effect, SwapRoutes):
        before = device.table
        assert before is None or effect.table.epoch >= before.epoch, "the epoch went back"
        named: dict[NodeId, list[Lot]] = {}
        for lot, owners in effect.table.owners.items():
            for owner in owners:
                named.setdefault(owner, []).append(lot)
        for owner, lots_of in named.items():
            assert len(set(lots_of)) == len(lots_of), f"a route names {owner} twice"
            absent = _absent(world, world.devices[owner], effect.table.model, lots_of)
            assert not absent, f"a route names {owner}, which has no {absent[0]}"
        own = named.get(device.id, ())
        assert device.serving.issuperset(own), "own route to a lot that is not in memory"
        _safe_ways(world, device, effect.table)


def bytes_of(world: World, device: Device) -> int:
    """The lots in a device's memory, both forms of what is changing its width."""
    held = [*device.serving, *device.loading, *device.draining]
    size = (device.demand or world.demand).size
    now = sum(size(lot, lot in device.narrow) for lot in held)
    return now + sum(size(lot, lot not in device.narrow) for lot in device.changing)


def _absent(world: World, device: Device, model: ModelHash, lots: Iterable[Lot]) -> list[Lot]:
    """Which of these lots of that model are not in a device's memory, and were not lately?"""
    opened = device.demand is not None and device.demand.model == model
    here = device.serving | device.draining if opened else set()
    left, since = device.left_memory, world.now - STALE_S
    return [lot for lot in lots if lot not in here and left.get(lot, since) <= since]


def _safe_ways(world: World, device: Device, table: RouteTable) -> None:
    """Routes lead through all layers, and elsewhere only to devices that serve them whole, hold
    them with their island, or are called for all. A group is led by this device and holds its
    spans."""
    demand = world.models[table.model]
    route = table.route or (Span(device.id, 0, demand.layers),)

    def lots(span: Span[NodeId]) -> list[Lot]:
        return [lot for layer in span.layers for lot in demand.lots_of(layer)]

    def hold(nodes: set[NodeId], span: Span[NodeId]) -> bool:
        return all(nodes.intersection(table.owners_of(lot)) for lot in lots(span))

    edges = [0, *(span.stop for span in route)]
    assert [span.first for span in route] == edges[:-1], "a way with gaps"
    assert edges[-1] == demand.layers, "a way that ends too early"
    if table.group:
        own = [span for span in route if span.device == device.id == table.group.devices[0]]
        assert own, "a group that is not used"
        assert all(hold({*table.group.devices}, span) for span in own)
    for span in (span for span in table.spans if span.device != device.id):
        absent = _absent(world, world.devices[span.device], table.model, lots(span))
        assert not absent, f"a span leads to {span.device}, which has no {absent[0]}"
    served = {(node, layer) for node, *layers in table.spans for layer in range(*layers)}
    for span in (span for span in route if span.device != device.id and len(route) > 1):
        whole = served >= {(span.device, layer) for layer in span.layers}
        assert whole or hold(_near(device, demand, span.device), span), f"nobody serves {span}"


def _near(device: Device, demand: ModelDemand, node: NodeId) -> set[NodeId]:
    """Who can work in step with a node, by what a device knows."""
    assert device.node is not None
    facts = facts_among(demand, (r for r in device.node.perception.present() if r.can_step))
    index, model = facts.index(), facts.model()
    return {n for n in index if node in index and can_step(model, (index[n], index[node]))}


def same_knowledge(world: World) -> None:
    """Everybody knows everybody who is there, nobody else, and the newest record of each."""
    nodes = [device.node for device in world.up() if device.node is not None]
    truth = {
        (node.node_id, node.perception.me.incarnation, node.perception.me.seq) for node in nodes
    }
    for node in nodes:
        known = {(r.origin, r.incarnation, r.seq) for r in node.perception.present()}
        assert known == truth, f"{node.node_id} differs from the truth in {len(known ^ truth)}"
        assert not node.perception.suspects(), f"{node.node_id} suspects somebody at rest"


def no_storm(world: World, messages_per_device_s: float) -> None:
    """At rest a device sends its beats to its neighbours, and little else."""
    config = world.config
    neighbours = min(len(world.devices) - 1, NEIGHBOURS_MAX)
    beats = neighbours * 1000 / config.heartbeat_ms
    assert messages_per_device_s <= 1.5 * beats, f"{messages_per_device_s:.1f} messages at rest"


def rooms(world: World) -> list[int]:
    """For how many lots there is room at each device with a running engine."""
    demand = world.demand
    return [
        demand.lots_in(device.spec.budget_bytes - demand.trunk_bytes)
        for device in world.up()
        if device.engine
    ]


def fits_narrow(world: World) -> bool:
    """Would the model fit in whole layers, were all of them held in fewer bits?"""
    demand, allowed = world.demand, world.config.narrow
    layer_bytes = demand.experts * demand.narrow_lot_bytes
    if not layer_bytes or not allowed:
        return False
    spare = [
        device.spec.budget_bytes - demand.trunk_bytes for device in world.up() if device.engine
    ]
    return sum(max(0, room) // layer_bytes for room in spare) >= demand.layers


def covered(world: World) -> bool:
    """Does every device that is up have a route to a living owner for every lot?"""
    lots = world.demand.lots()
    for device in world.up():
        if not device.spec.engine:
            continue
        table = device.table
        if table is None:
            return False
        for lot in lots:
            owners = [world.devices[owner] for owner in table.owners_of(lot)]
            if not any(owner.node is not None and lot in owner.serving for owner in owners):
                return False
    return True


def at_rest(world: World) -> None:
    """The swarm has had time without faults: it must agree, and be as good as it can be."""
    devices = [device for device in world.up() if device.spec.engine]
    tables = [device.table for device in devices]
    assert all(table is not None for table in tables)
    views = {
        (
            table.epoch,
            table.missing_bytes,
            tuple(sorted((lot, tuple(sorted(nodes))) for lot, nodes in table.owners.items())),
            table.spans,
            table.narrow,
        )
        for table in tables
        if table is not None
    }
    assert len(views) == 1, f"{len(views)} different route tables at rest"
    _, missing_bytes, owners, _, narrow = views.pop()
    truly = {lot.layer for device in devices for lot in device.narrow}
    assert set(narrow) == truly, f"{narrow} told to be narrow, {truly} are"
    truth: dict[Lot, list[NodeId]] = {}
    for device in devices:
        for lot in device.serving:
            truth.setdefault(lot, []).append(device.id)
    assert {lot: sorted(nodes) for lot, nodes in owners} == {
        lot: sorted(nodes) for lot, nodes in truth.items()
    }, "routes differ from what is in memory"
    total = len(world.demand.lots())
    offloading = any(table and table.offloading for table in tables)
    short = 0 if offloading or fits_narrow(world) else max(0, total - sum(rooms(world)))
    assert missing_bytes == short * world.demand.lot_bytes, f"missing {missing_bytes}"
    experts = world.demand.experts  # what does not fit is held as far as layers are whole
    held = sum(room // experts * experts for room in rooms(world)) if short else total
    assert len(owners) == held, f"{len(owners)} of {total} covered, {short} do not fit"
