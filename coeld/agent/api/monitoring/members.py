"""Derives the figures that are shown for a device from `/status`. Pure."""

from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus, OpenModelStatus


def name_of(member: MemberStatus, members: list[MemberStatus]) -> str:
    """Return a device's name, with its id if the name alone is ambiguous."""
    name = member.name
    alone = name and sum(other.name == name for other in members) == 1
    return name if alone else f"{name} {member.node}".lstrip()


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
