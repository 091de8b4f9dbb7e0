"""Derives each device's name, state and figures from `/status`. No I/O.

`describe_devices` is the one source for `coeld status`, `--watch`, the page and `/metrics`.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from msgspec import structs

from coeld.diagnosis.device_faults import is_failing
from coeld.ids import NodeId
from coeld.wire.status import DaemonStatus, DeviceState, DeviceStatus
from coeld.wire.status_network import IncompatibleDevice, KnownMember
from coeld.wire.status_node import MemberStatus, OpenModelStatus

ID_DIGITS_MIN: Final = 4
NAMED_MAX: Final = 3
"""One sentence names at most this many devices."""


class Named(Protocol):
    @property
    def node(self) -> NodeId: ...

    @property
    def name(self) -> str: ...


def describe_devices(status: DaemonStatus) -> list[DeviceStatus]:
    """List every known device: this one first, then the running ones by name, then the rest."""
    last_seen = {one.node: one.last_seen for one in status.network.members}
    rows = {one.node: DeviceStatus(one.node, one.name, "away") for one in status.network.members}
    for member in status.node.members:
        name = member.name or (rows[member.node].name if member.node in rows else "")
        state = _state(member, status)
        rows[member.node] = DeviceStatus(member.node, name, state, member.coeld_version)
    for other in incompatible(status):
        rows[other.node] = DeviceStatus(other.node, other.name, "incompatible", other.coeld_version)
    everyone = [*rows.values()]
    devices = [
        structs.replace(
            one,
            name=unique_name(one, everyone),
            last_seen=last_seen.get(one.node) if one.state == "away" else None,
        )
        for one in everyone
    ]
    return sorted(devices, key=lambda d: (d.node != status.node.me, not d.is_running, d.name))


def device_names(status: DaemonStatus) -> dict[NodeId, str]:
    return {one.node: one.name for one in describe_devices(status)}


def _state(member: MemberStatus, status: DaemonStatus) -> DeviceState:
    routes, lots = status.node.routes, primary_lots(member, status)
    state: DeviceState
    if member.status != "alive":
        state = "silent" if member.status == "suspect" else "away"
    elif is_failing(member, status):
        state = "failing"
    elif not member.engine or member.opening:
        state = "starting"
    elif member.sparing:
        state = "paused"
    elif member.serving < lots:
        state = "lacks memory" if routes.missing_bytes else "loading"
    elif lots:
        state = "answers alone" if member.node in routes.answering_alone else "active"
    else:
        state = "standby" if member.serving else "idle"
    return state


def unique_name(device: Named, devices: Sequence[Named], id_digits: int = ID_DIGITS_MIN) -> str:
    """Return a device's name. If that is ambiguous, add at least `id_digits` digits of its id."""
    name, node = device.name, device.node
    twins = [one.node for one in devices if one.name == name and one.node != node]
    if name and not twins:
        return name
    while any(twin[:id_digits] == node[:id_digits] for twin in twins):
        id_digits += 1
    return f"{name} {node[:id_digits]}".lstrip()


def monitoring_label(device: Named, devices: Sequence[Named]) -> str:
    """Return the name under which Prometheus and Home Assistant store a device's history. An
    ambiguous name gets the whole id, so that it does not change when another namesake joins."""
    return unique_name(device, devices, id_digits=len(device.node))


def name_or_id(device: Named) -> str:
    return device.name or device.node


def names_text(devices: Sequence[Named]) -> str:
    names = sorted(map(name_or_id, devices))
    if len(names) > NAMED_MAX:
        names[NAMED_MAX - 1 :] = [f"{len(names) - NAMED_MAX + 1} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def present(status: DaemonStatus) -> list[MemberStatus]:
    """Return the devices that are running, this one included."""
    return [one for one in status.node.members if one.is_present]


def away(status: DaemonStatus) -> list[KnownMember]:
    """Return the members that are not running. Only an encrypted swarm remembers its members;
    in another, they are those that gossip calls dead. One without a name never took part, because
    its record did not arrive."""
    if not status.network.encrypted:
        dead = (one for one in status.node.members if one.status == "dead" and one.name)
        return [KnownMember(node=one.node, name=one.name, last_seen=None) for one in dead]
    running = {one.node for one in present(status)}
    return [one for one in status.network.members if one.node not in running]


def incompatible(status: DaemonStatus) -> list[IncompatibleDevice]:
    """Return the devices that speak another protocol, with any name that is known of them."""
    known: list[Named] = [*status.node.members, *status.network.members]
    names = {one.node: one.name for one in known}
    devices = *status.bus.older, *status.bus.newer
    return [structs.replace(one, name=one.name or names.get(one.node, "")) for one in devices]


def primary_lots(member: MemberStatus, status: DaemonStatus) -> int:
    """Return the number of lots that a device computes for this device's requests."""
    if member.node in status.node.routes.answering_alone:
        return status.node.routes.total
    runs = status.node.routes.primary.get(member.node, ())
    return sum(count for _layer, _first, count in runs)


def held_bytes(member: MemberStatus, model: OpenModelStatus | None) -> int:
    """Return the size of the weights that a device holds in memory."""
    if not model or not member.serving:
        return 0
    stored = member.serving - member.requantized
    lots = stored * model.lot_bytes + member.requantized * model.requantized_lot_bytes
    held = model.trunk_bytes + lots
    return min(held, member.memory_budget_bytes) if member.offload_bytes else held


def celsius(member: MemberStatus, status: DaemonStatus) -> int:
    """Return a device's highest temperature, or 0 if unknown. This device's sensors are newer than
    its record."""
    own = status.sensors.heat.celsius if member.node == status.node.me else 0
    return own or member.celsius
