"""Remembers when, where and with which models this device has last seen each other member.

The shared table says who is a member. `members.json` only adds this device's own observations, and
grants nothing. It is written at once when a member is added or forgotten or has a model that is new
to the list, and otherwise rarely, to spare SD cards. After a power loss, the saved time of a member
that was running may therefore be a day old: such a member counts as away since this device's start.
"""

import logging
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, structs

from coeld import state_files
from coeld.errors import StartError
from coeld.host.disk_threads import Defer, write_now
from coeld.host.versioned import read_versioned
from coeld.ids import NodeId
from coeld.settings.network import joined_address
from coeld.swarm.models.conflicts import UsedName, used_names
from coeld.wire.records import DeviceRecord, Node
from coeld.wire.shared_table import MemberRow

FILE: Final = "members.json"
VERSION: Final = 1
FORMER_MAX: Final = 1024
WRITE_PAUSE_S: Final = 600
"""Writes for a changed name, address or presence are at least this far apart."""
REFRESH_S: Final = 24 * 3600
"""Writes that only update `last_seen` are this far apart."""

log = logging.getLogger(__name__)


class RosterEntry(Struct, frozen=True):
    """Describes another device of the swarm, as it was last seen."""

    id: Node
    name: str
    last_seen: Annotated[int, Meta(ge=0, lt=1 << 37)]
    """This is unix time in seconds, by this device's clock; 0 stands for a locked-out member."""
    addresses: tuple[str, ...] = ()
    """Each is written as "host:port"."""
    models: tuple[UsedName, ...] = ()


class _File(Struct):
    members: tuple[RosterEntry, ...]
    version: int = VERSION
    running: tuple[Node, ...] = ()
    """These members were present when the file was written, and may have been for long after."""


class Roster:
    """Stores the list of members. No method raises: a list that cannot be read or written is
    logged."""

    def __init__(self, state_dir: Path, defer: Defer = write_now) -> None:
        self._path, self._defer = state_dir / FILE, defer
        saved = _read(self._path)
        self._members = {member.id: member for member in saved.members}
        self._outdated = {*saved.running}
        """The first `update` corrects the times of these members."""
        self._present: set[NodeId] = set()
        self.former: deque[RosterEntry] = deque(maxlen=FORMER_MAX)
        """Holds the members that were forgotten since this process started."""
        self._changed = False
        self._written_at = 0.0

    @property
    def members(self) -> list[RosterEntry]:
        return list(self._members.values())

    @property
    def present(self) -> list[RosterEntry]:
        """Return the members that the last `update` saw."""
        return [member for member in self.members if member.id in self._present]

    @property
    def away(self) -> list[RosterEntry]:
        return [member for member in self.members if member.id not in self._present]

    @property
    def has_met_all(self) -> bool:
        return all(member.addresses for member in self.members)

    def used_names(self) -> set[UsedName]:
        return {used for member in self.members for used in member.models}

    def former_addresses(self) -> set[str]:
        """Return the addresses of forgotten members at which no present member is known."""
        former = {address for member in self.former for address in member.addresses}
        return former.difference(*(member.addresses for member in self.members))

    def follow(self, rows: tuple[MemberRow, ...], me: NodeId, now: float) -> None:
        """Add and drop members as the shared table does. One that this device has never seen counts
        as away since Unix time `now`."""
        names = {row.id: row.name for row in rows if not row.left and row.id != me}
        for node in sorted(names.keys() - self._members.keys()):
            self._members[node] = RosterEntry(node, names[node], int(now))
            self._changed = True
        self._forget(self._members.keys() - names.keys())

    def update(self, present: Iterable[DeviceRecord], now: float) -> None:
        """Note the members that are present at Unix time `now`."""
        records = [record for record in present if record.origin in self._members]
        seen = {record.origin for record in records}
        for node in self._outdated & self._members.keys():
            self._members[node] = structs.replace(self._members[node], last_seen=int(now))
            self._changed = True
        self._outdated.clear()
        added = not seen <= {member.id for member in self.members if member.addresses}
        self._changed |= not self._present <= seen
        self._present = seen
        known = self.used_names()
        for record in records:
            last = self._members[record.origin]
            is_starting = not (record.installed or record.data_port)  # its store is not yet listed
            models = last.models if is_starting else tuple(sorted(used_names(record.installed)))
            member = RosterEntry(record.origin, record.name, int(now), _addresses(record), models)
            self._changed |= structs.replace(last, last_seen=member.last_seen) != member
            self._members[member.id] = member
            added |= not known.issuperset(models)
        pause_s = WRITE_PAUSE_S if self._changed else REFRESH_S
        due = abs(now - self._written_at) >= pause_s  # the clock may have been set back
        if added or (due and (records or self._changed)):
            self._written_at = now
            self._write()

    def clear(self) -> None:
        """Drop all members, because this device has left its swarm or joins another."""
        self._forget({*self._members})
        self.former.clear()

    def flush(self) -> None:
        """Write what `update` has held back, because this device stops watching the members."""
        if self._changed or self._present:
            self._present = set()
            self._write()

    def _forget(self, nodes: set[NodeId]) -> None:
        if nodes:
            self.former.extend(map(self._members.pop, nodes))
            self._present -= nodes
            self._write()

    def _write(self) -> None:
        self._changed = False
        content = _File(tuple(self.members), running=(*self._present, *self._outdated))
        self._defer(lambda: self._save(content))

    def _save(self, content: _File) -> None:
        try:
            state_files.write(self._path, msgspec.json.encode(content))
        except OSError as exc:
            log.warning("the list of members cannot be saved in %s: %s", self._path, exc)


def _addresses(record: DeviceRecord) -> tuple[str, ...]:
    announced = record.addresses or ((record.host, record.blob_port),)
    return tuple(joined_address(*address) for address in announced)


def _read(path: Path) -> _File:
    try:
        return read_versioned(path, _File, VERSION)
    except FileNotFoundError:
        return _File(())
    except (OSError, UnicodeDecodeError, msgspec.DecodeError, StartError) as exc:
        log.warning("%s cannot be read, so the list of members starts empty: %s", path, exc)
        return _File(())
