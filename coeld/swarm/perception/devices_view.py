"""Shows all known devices at one moment, as a part of coeld.swarm.view. Pure."""

from collections import Counter
from collections.abc import Mapping
from functools import cached_property

from msgspec import Struct

from coeld.ids import NodeId
from coeld.wire.records import ALIVE, SUSPECT, DeviceRecord, Status


class MemberView(Struct, frozen=True, gc=False):
    """coeld.swarm.perception.members.Member explains the fields."""

    node: NodeId
    incarnation: int
    status: Status
    suspicions: int
    record: DeviceRecord | None
    seq: int


class DevicesView(Struct, frozen=True, dict=True):
    present: tuple[DeviceRecord, ...]
    """These are the records of the present devices, this one first."""
    unusual: Mapping[NodeId, MemberView]
    """A record does not tell all about these members: it is missing, or they were suspected or are
    gone. They are few, so a large swarm has little to copy for each view."""
    counters: Mapping[str, int]
    table_full: int
    """These count the messages that were ignored."""
    revision: tuple[int, int]
    """It changes with everything that a layout or its speed depends on."""

    @property
    def me(self) -> DeviceRecord:
        return self.present[0]

    @property
    def others(self) -> tuple[DeviceRecord, ...]:
        return self.present[1:]

    @cached_property
    def members(self) -> Mapping[NodeId, MemberView]:
        """Return all other devices, also those that are gone."""
        usual = (MemberView(r.origin, r.incarnation, ALIVE, 0, r, r.seq) for r in self.others)
        return {**{member.node: member for member in usual}, **self.unusual}

    @property
    def gone(self) -> list[MemberView]:
        return [member for member in self.unusual.values() if member.status > SUSPECT]

    @cached_property
    def suspects(self) -> frozenset[NodeId]:
        return frozenset(node for node, each in self.unusual.items() if each.status == SUSPECT)

    def name_of(self, node: NodeId) -> str:
        """Return a device's name, even if it is gone, with its id if the name is ambiguous."""
        return self._names.get(node, node)

    @cached_property
    def _names(self) -> Mapping[NodeId, str]:
        records = [self.me, *(each.record for each in self.members.values() if each.record)]
        uses = Counter(record.name for record in records)
        named = ((record.origin, record.name) for record in records if record.name)
        return {node: name if uses[name] == 1 else f"{name} {node}" for node, name in named}
