"""Holds a device's place in its swarm: the key, the other members, and how to reach them.

Inviting, removing, tokens and merging all change the key through this one object, which keeps the
replica, the TLS credentials and the list of members in step.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import Struct, structs

from coeld.agent.joining.roster import Roster
from coeld.agent.shared_state.brought_models import stored_names
from coeld.agent.shared_state.replica import Replica, Yielded
from coeld.agent.support import http_client
from coeld.errors import BadRequest
from coeld.host.disk_threads import flush_state_writes, queue_state_write
from coeld.host.state_dir import hardware
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import joined_address
from coeld.store.store import Store
from coeld.swarm.models.conflicts import UsedName, used_name, used_names
from coeld.swarm.table.deletions import pending_deletions
from coeld.swarm.table.key_changes import excluded_by
from coeld.swarm.table.replication import with_member, with_rows
from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import DeviceRecord
from coeld.wire.shared_table import TABLE_BYTES_MAX, MemberRow, SharedTable, local_key_row

if TYPE_CHECKING:  # cryptography takes memory
    from coeld.trust.credentials import Credentials
    from coeld.trust.invitation import Invitation

REQUEST_S: Final = 5.0
"""One request to another member may take this long."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Session:
    """Represents the agent's encrypted network, from its start to its next restart."""

    me: NodeId
    credentials: "Credentials"
    addresses: Callable[[], Sequence[Address]]
    """Returns where others reach this device."""
    renewed: Callable[[], None]
    """Reconnects everything after the credentials have changed."""
    introduce: Callable[[Address], None]
    """Starts to gossip with the member at an address."""
    peer: Callable[[DeviceRecord], http_client.HttpPeer]
    """Returns a member's HTTP server, on the best path and with a check of its certificate."""
    rekeying: Callable[[], None]
    """Announces that connections are about to break, because the members change their key."""
    accept_links: Callable[[], None]
    """Stops reporting the cables that are lost now."""
    foreign_hosts: Callable[[], Sequence[str]]
    """Returns the hosts that announce another swarm or key on the local network."""


class SwarmState:
    """Lasts as long as the process, over all restarts of the agent."""

    def __init__(
        self,
        state_dir: Path,
        store: Store,
        name: str,
        config: Config,
        restart: Callable[[], None],
        others: Callable[[], list[DeviceRecord]],
    ) -> None:
        """`name` is this device's. Raises StartError."""
        self.state_dir, self.name, self.config = state_dir, name, config
        self.restart, self.others = restart, others
        self._store = store
        self.replica = Replica(state_dir, queue_state_write)
        self._machine = _machine(state_dir, name, config)
        self.roster = Roster(state_dir, queue_state_write)
        self.invitation: Invitation | None = None
        self.opened: Session | None = None
        self.join_error = ""
        """Says why this device has not joined with its token, and what to do."""

    @property
    def key(self) -> SwarmKey | None:
        return self.replica.key

    @property
    def session(self) -> Session | None:
        """Return the open session, or None, also while the agent is about to restart in another
        swarm."""
        current = self.opened and self.key and self.opened.credentials.key.key == self.key.key
        return self.opened if current else None

    def open(self, session: Session) -> None:
        """Begin a session, and list this device as a member."""
        table = self.replica.table
        if not (table.members or table.removals):  # earlier releases had only the roster
            rows = tuple(MemberRow(each.id, name=each.name) for each in self.roster.members)
            table = with_rows(table, SharedTable(members=rows))
        self.opened = session
        self.replica.accept(self._with_me(self.replica, table, session, ()))
        self.roster.follow(self.replica.table.members, session.me, time.time())

    def present(self) -> list[DeviceRecord]:
        """Return the other members that are running. This also updates the roster."""
        if self.session is None:
            return []
        others = self.others()
        self.roster.follow(self.replica.table.members, self.session.me, time.time())
        self.roster.update(others, time.time())
        members = {member.id for member in self.roster.present}
        return [record for record in others if record.origin in members]

    def unused_addresses(self) -> list[str]:
        """Return the addresses at which members that are away may answer."""
        named = [address for member in self.roster.away for address in member.addresses]
        named += self.config.swarm.neighbours + (self.key.neighbours if self.key else ())
        running = {address for member in self.roster.present for address in member.addresses}
        return [address for address in named if address not in running]

    async def for_new_device(self) -> SwarmKey:
        """Return `to_hand_out` with the names that the swarm uses. The store is read anew, because
        this device may have only just started. Raises BadRequest if it has left meanwhile."""
        stored = await asyncio.to_thread(stored_names, self._store.view())
        if self.key is None:
            raise BadRequest("this device has just left its swarm.")
        key = self.to_hand_out()
        return structs.replace(key, used_names=tuple(sorted(stored | self._used_elsewhere(key))))

    def _used_elsewhere(self, key: SwarmKey) -> set[UsedName]:
        table = self.replica.table
        deleted = {used_name(name, model) for _, name, model in pending_deletions(table)}
        remembered = self.roster.used_names().union(key.used_names) - deleted
        running = used_names(model for record in self.others() for model in record.installed)
        aliases = {(each.name, "") for each in table.aliases if each.target not in ("", each.name)}
        return remembered | running | aliases

    def forget_received_names(self) -> None:
        """Drop the names that came with the key, once the roster knows them from the members."""
        if self.key and self.key.used_names and self.present() and self.roster.has_met_all:
            self.replica.accept(self.replica.table, key=structs.replace(self.key, used_names=()))

    def to_hand_out(self) -> SwarmKey:
        """Return the key with the aliases, and with the ways to find the other members. The API
        keys follow with the table."""
        assert self.key is not None
        present = self.present()[: swarm_key.NEIGHBOURS_MAX - 1]  # the new device adds this one
        others = (joined_address(each.host, each.blob_port) for each in present)
        key = structs.replace(
            self.key, neighbours=(), api_keys=(), aliases=self.replica.table.aliases
        )
        key = key.with_neighbours(others)
        if brokers := self.config.swarm.brokers:
            return structs.replace(
                key, brokers=brokers, brokers_only=self.config.swarm.brokers_only is not False
            )
        return key

    async def commit(self, session: Session, changed: Callable[[Replica], SharedTable]) -> None:
        """Apply a command of the owner, which may change the key. `changed` returns the new table,
        as a part of `Replica.change`. Raises OSError, and what it raises."""
        running = self.others()

        def command(draft: Replica) -> None:
            draft.commit(self._with_me(draft, changed(draft), session, running))

        self.present()
        await self.replica.change(command)
        self._follow_table(session)

    def accept(self, table: SharedTable) -> None:
        """Apply what another device has sent, which may change the key."""
        if (session := self.session) is None:
            self.replica.accept(table)
            return
        self.present()
        self.replica.accept(self._with_me(self.replica, table, session, self.others()))
        self._follow_table(session)

    async def enter(self, key: SwarmKey) -> Yielded | None:
        """Restart the agent as a member of that swarm. Returns and raises as `Replica.join`, but
        returns None and changes nothing if this device has a key by now."""
        yielded = await self._join(lambda own: None if own else key)
        if yielded is not None:
            await self._restart_as_member()
        return yielded

    async def switch(self, chosen: Callable[[SwarmKey], SwarmKey | None], restart: bool) -> None:
        """Replace the key by the one that `chosen` returns for it, if any, as a part of
        `Replica.change`. Raises ModelError, OSError."""
        session = self.session
        if (yielded := await self._join(lambda own: own and chosen(own))) is None:
            return
        if restart or yielded.models:  # its record must not list them under their old names
            await self._restart_as_member()
        elif session and self.key:
            self._reconnect(session, self.key)

    def report(self, join_error: str) -> None:
        """Show it in the status, and log it once."""
        if join_error != self.join_error:
            log.warning("%s", join_error)
            self.join_error = join_error

    def withdraw_invitation(self) -> None:
        if self.invitation:
            self.invitation.withdraw()
        self.invitation = None

    async def _join(self, chosen: Callable[[SwarmKey | None], SwarmKey | None]) -> Yielded | None:
        """Enter the swarm that `chosen` returns for the present key, if any."""
        renamed: dict[str, str] = {}  # a repeated command finds nothing left to rename

        def command(draft: Replica) -> Yielded | None:
            if (key := chosen(draft.key)) is None:
                return None
            yielded = draft.join(key, self._store)
            renamed.update(yielded.models)
            return Yielded(yielded.aliases, renamed)

        return await self.replica.change(command)

    async def _restart_as_member(self) -> None:
        self.roster.clear()
        self.withdraw_invitation()
        self.join_error = ""
        try:
            await flush_state_writes()
        finally:
            self.restart()

    def _follow_table(self, session: Session) -> None:
        """Bring the connections, the roster and the neighbours in line with a changed table."""
        key, table = self.key, self.replica.table
        assert key is not None
        if key.key != session.credentials.key.key:
            if member := excluded_by(table):
                log.info("%s reports that this device is no longer in the swarm", member)
            else:
                log.info("the swarm has a new key: a device was removed")
            self.roster.follow(table.members, session.me, time.time())
            self._reconnect(session, key)
        self.present()
        former = self.roster.former_addresses()
        neighbours = tuple(each for each in key.neighbours if each not in former)
        if neighbours != key.neighbours:
            self.replica.accept(table, key=structs.replace(key, neighbours=neighbours))

    def _with_me(
        self,
        replica: Replica,
        table: SharedTable,
        session: Session,
        running: Sequence[DeviceRecord],
    ) -> SharedTable:
        me = MemberRow(session.me, name=self.name, machine=self._machine)
        keys = (local_key_row(*each, me.id) for each in replica.local_keys.items())
        table = with_rows(table, SharedTable(api_keys=tuple(keys)))
        return with_member(table, me, {record.origin for record in running})

    def _reconnect(self, session: Session, key: SwarmKey) -> None:
        self.withdraw_invitation()
        session.rekeying()
        session.credentials.use(key)
        session.renewed()


def check_not_excluded(table: SharedTable) -> None:
    """Raise BadRequest if this device knows that it is no longer a member."""
    if member := excluded_by(table):
        raise BadRequest(
            "this device was removed from its swarm, or was away when another one was. Run this "
            f"command on {member}, or `coeld leave` here first."
        )


def member_key(replica: Replica) -> SwarmKey:
    """Return the key for a command that has waited for the disk. Raises BadRequest unless this
    device is still a member."""
    if replica.key is None:
        raise BadRequest("this device has just left its swarm, so nothing was changed.")
    check_not_excluded(replica.table)
    return replica.key


def _machine(state_dir: Path, name: str, config: Config) -> str:
    """Return `MemberRow.machine`. Several daemons may share the hardware."""
    if not (names := hardware()):
        return ""
    parts = names, str(state_dir), name, config.network.mqtt_port
    return sha256(repr(parts).encode()).hexdigest()[:16]


async def put(peer: http_client.HttpPeer, path: str, body: Struct) -> bytes:
    """Send a request to another member. Raises OSError, FetchFailed."""
    async with asyncio.timeout(REQUEST_S):
        return await http_client.request(peer, path, TABLE_BYTES_MAX, msgspec.json.encode(body))
