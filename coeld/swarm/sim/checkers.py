"""Checks what must hold in every simulated swarm, independently of the nodes' reasoning.

`safety` checks at every effect: budgets, and that layouts cover the model. `at_rest` checks
liveness after faults have ended: one layout everywhere, loaded if the model fits, and the right
number of missing bytes if it does not. `same_knowledge` compares what everybody knows with the
truth, `no_storm` the traffic at rest with what is necessary.
"""

from coeld.sizing.lot_sets import LotForm, lot_set
from coeld.swarm.events import Effect
from coeld.swarm.perception.neighbours import NEIGHBOURS_MAX
from coeld.swarm.sim.device import SimDevice
from coeld.swarm.sim.world import World
from coeld.wire.ipc.node import LoadLots, SetRoutes
from coeld.wire.layout import covers, shares


def safety(world: World, device: SimDevice, effect: Effect) -> None:
    """Raise AssertionError at an effect that breaks a rule. Add it to `World.watchers`."""
    demand = device.demand or world.demand
    if isinstance(effect, LoadLots):
        lots = lot_set(effect.lots, demand.experts)
        assert not lots & device.loading, f"{device.id} loads what it is loading already"
        held = device.held[effect.form] if effect.form > LotForm.STORED else device.serving
        assert not lots & held, f"{device.id} loads what it holds already"
        held = device.warm | lots * (effect.form >= LotForm.RESIDENT)
        requantized = device.held[LotForm.REQUANTIZED] | lots * (effect.form is LotForm.REQUANTIZED)
        room = demand.servable_bytes(
            device.spec.budget_bytes - demand.trunk_bytes, device.spec.offload_bytes
        )
        assert demand.bytes_of(held, requantized) <= room, f"{device.id} exceeds its budget"
    if isinstance(effect, SetRoutes) and (layout := effect.table.layout):
        before = device.table.layout if device.table else None
        assert before is None or layout.generation >= before.generation, "the epoch went back"
        blocks = layout.blocks(effect.table.absent) or layout.primary
        assert covers(blocks, range(demand.layers), demand.experts), "a route with gaps"


def same_knowledge(world: World) -> None:
    """Everybody knows everybody who is there, nobody else, and the newest record of each."""
    own = [node.perception.me for node in world.nodes()]
    truth = {(record.origin, record.incarnation, record.seq) for record in own}
    for node in world.nodes():
        known = {(r.origin, r.incarnation, r.seq) for r in node.perception.present()}
        assert known == truth, f"{node.node_id} differs from the truth in {len(known ^ truth)}"
        assert not node.perception.suspects(), f"{node.node_id} suspects somebody at rest"


def no_storm(world: World, messages_per_device_s: float) -> None:
    """At rest a device sends its beats to its neighbours, and little else."""
    neighbours = min(len(world.devices) - 1, NEIGHBOURS_MAX)
    beats = neighbours * 1000 / world.config.heartbeat_ms
    assert messages_per_device_s <= 1.5 * beats, f"{messages_per_device_s:.1f} messages at rest"


def covered(world: World) -> bool:
    """Return whether every engine has a route on which all lots are really served."""
    for device in (each for each in world.up() if each.spec.engine):
        table = device.table
        if not (table and table.layout and (blocks := table.layout.blocks(table.absent))):
            return False
        owned = shares(blocks, table.layout.experts).items()
        if any(lots & ~world.devices[node].serving for node, lots in owned):
            return False
    return True


def at_rest(world: World) -> None:
    """The swarm has had time without faults: all use one layout, in which all devices are there."""
    devices, demand = [device for device in world.up() if device.spec.engine], world.demand
    tables = [device.table for device in devices if device.table is not None]
    assert len(tables) == len(devices), "an engine without a route table"
    views = {(table.layout, table.absent, table.missing_bytes) for table in tables}
    rooms = [max(0, device.spec.budget_bytes - demand.trunk_bytes) for device in devices]
    if any(missing_bytes for *_, missing_bytes in views):
        assert {missing for *_, missing in views} == {demand.missing_bytes(rooms)}, "missing bytes"
        return
    assert len(views) == 1, f"{len(views)} different route tables at rest"
    layout, absent, _ = views.pop()
    assert layout is not None, "no layout at rest"
    assert covered(world), "lots without a holder at rest"
    assert not absent, "a device of the layout is absent at rest"
    for device in devices:
        wrong = device.warm & (device.held[LotForm.REQUANTIZED] ^ layout.requantized_lots)
        assert not wrong, f"{device.id} holds lots in other bits than the layout says"
