"""Invites, joins, leaves, and removes devices from the swarm.

What a swarm's key protects holds as long as the right devices have it. `coeld invite` makes one
when there is none, so the first device needs no other. To remove a device is to give all others a
new key (coeld.swarm.table.key_changes).

Only users of the unix socket may ask for any of this, except that an owner's key may invite.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from coeld.agent.api.server.local import Act, local_route
from coeld.agent.bus.topics import NODE_ID
from coeld.agent.joining import unattended
from coeld.agent.joining.removal import Removal, select
from coeld.agent.joining.roster import RosterEntry
from coeld.agent.joining.state import Session, SwarmState, check_not_excluded, member_key, put
from coeld.agent.joining.table_exchange import TableExchange
from coeld.agent.joining.tokens import Tokens
from coeld.agent.shared_state.replica import Replica
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.support.tasks import aligned_delay_s, run_until
from coeld.errors import BadRequest, FetchFailed
from coeld.host.disk_threads import flush_state_writes, import_in_thread
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import joined_address
from coeld.store.store import Store
from coeld.swarm.table.key_changes import excluded_by, with_removal
from coeld.swarm.table.replication import valid_keys, without_member
from coeld.trust import join_token, swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import DeviceRecord
from coeld.wire.shared_table import SharedTable
from coeld.wire.status import DaemonStatus
from coeld.wire.status_network import BusLinkStatus, KnownMember, NetworkStatus

if TYPE_CHECKING:  # cryptography takes memory
    from coeld.agent.joining.admission import Admission

WATCH_S: Final = 1.0
"""The list of members and the tokens' states are updated this often."""

log = logging.getLogger(__name__)


class _AcceptLinks(Struct):
    """Forms the empty body of PUT /links/accept."""


class Membership:
    """Handles a device's membership requests, over all restarts of the agent in this process."""

    _admission: "Admission"
    exchange: TableExchange

    def __init__(
        self,
        state_dir: Path,
        store: Store,
        name: str,
        config: Config,
        restart: Callable[[], None],
        others: Callable[[], list[DeviceRecord]],
        retire: Callable[[str], None],
        clocks: Callable[[], Sequence[float]],
    ) -> None:
        """`name` is this device's. `restart` restarts the agent after it has joined or left.
        `retire` deletes a device ("" for this one) from Home Assistant. `clocks` returns the Unix
        times of other members. Raises StartError."""
        self._state = SwarmState(state_dir, store, name, config, restart, others)
        self.roster = self._state.roster
        self.replica = self._state.replica
        self._tokens = Tokens(self._state, lambda: self.exchange.share(), clocks)
        self._retire = retire
        self._invited = asyncio.Event()
        acts: dict[str, Act] = {
            "/invite": self._invite,
            "/join": self._join,
            "/leave": self._leave,
            "/remove": self._remove,
            "/links/accept": self._accept_links,
            "/tokens/create": self._tokens.create,
            "/tokens/list": self._tokens.describe,
            "/tokens/revoke": self._tokens.revoke,
        }
        self.routes = [local_route(path, act) for path, act in acts.items()]
        """These are served on the local socket."""
        self.for_devices = [Route("/links/accept", self._receive_accepted_links, methods=["PUT"])]
        """These are served to the other members."""

    @property
    def key(self) -> SwarmKey | None:
        return self._state.key

    def add_to(self, network: NetworkStatus) -> NetworkStatus:
        """Add the other members, and why joining by token has failed, which replaces the usual
        advice."""
        self._state.present()
        network.members = [KnownMember(m.id, m.name, m.last_seen) for m in self.roster.members]
        network.token_trouble = self._state.join_error
        network.advice = network.token_trouble or network.advice
        network.excluded_by = excluded_by(self.replica.table)
        rows = self.replica.table.members
        network.locked_out = [KnownMember(m.id, m.name, None) for m in rows if m.locked_out]
        return network

    def hide_former_members(self, status: DaemonStatus) -> None:
        """Drop devices that were removed or have left from the lists of /status. Gossip and the
        bus go on remembering them for a while."""
        roster, node, bus = self.roster, status.node, status.bus
        former = {each.id for each in roster.former} - {each.id for each in roster.members}
        addresses = roster.former_addresses()

        def is_former(link: BusLinkStatus) -> bool:
            address = joined_address(link.host.partition("%")[0], link.port)
            return link.node in former or address in addresses

        node.members = [each for each in node.members if each.node not in former or each.is_present]
        bus.links = [link for link in bus.links if link.up or not is_former(link)]

    def begin(self, session: Session) -> None:
        """Start a session, in which this device runs with its key."""
        from coeld.agent.joining.admission import Admission

        self._state.open(session)
        self._admission = Admission(self._state, self._tokens)

    def replicate(self, me: NodeId, peer: Callable[[DeviceRecord], HttpPeer]) -> Route:
        """Prepare `run`, with or without a key. Return a route to serve to the other devices."""
        self.exchange = TableExchange(self._state, me, peer)
        return self.exchange.route

    def close(self) -> None:
        """End the session."""
        self._state.opened = None
        self.roster.flush()

    async def run(self) -> None:
        """Do the background work, with or without a key, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(unattended.join(self._state), name="join")
            group.create_task(self.exchange.run(), name="table-exchange")
            group.create_task(self._retry_saving(), name="saving")
            if session := self._state.opened:
                group.create_task(self._announce(session), name="invitations")
                group.create_task(self._watch(), name="roster")
                group.create_task(self._admission.run(), name="admission")

    async def _announce(self, session: Session) -> None:
        """Announce open invitations on the local network."""
        await import_in_thread("coeld.trust.invitation")
        from coeld.agent.joining.search import announced
        from coeld.trust.invitation import number_of

        while True:
            invitation = self._state.invitation
            if invitation is None or invitation.over:
                self._invited.clear()
                await self._invited.wait()
                continue
            number = number_of(invitation.code)
            addresses = session.addresses()
            async with announced(number, addresses, {"number": number}):
                await run_until(_moved(session, addresses), invitation.ended())

    async def _retry_saving(self) -> None:
        while True:
            await self.replica.save()
            await asyncio.sleep(aligned_delay_s(WATCH_S))

    async def _watch(self) -> None:
        while True:
            self._tokens.current()
            if self._state.present():
                self._state.join_error = ""
            self._state.forget_received_names()
            await asyncio.sleep(aligned_delay_s(WATCH_S))

    # Requests from this machine

    async def _invite(self, _: Any) -> dict[str, Any]:
        await import_in_thread("coeld.trust.invitation")
        from coeld.trust.invitation import VALID_S, Invitation

        state = self._state
        check_not_excluded(self.replica.table)
        if state.key is None:
            await state.enter(SwarmKey(state.config.swarm.name, swarm_key.new_key()))
        state.withdraw_invitation()
        state.invitation = invitation = Invitation(state.to_hand_out())
        self._invited.set()
        return {"code": invitation.code, "valid_s": VALID_S, "swarm": invitation.swarm.name}

    async def _join(self, body: Any) -> dict[str, Any]:
        await import_in_thread("coeld.agent.joining.token_search")
        from coeld.agent.joining import search, token_search

        state, at = self._state, str(body.get("at") or "")
        token = join_token.parse(str(body["token"]), "the request") if "token" in body else None
        if key := unattended.already_joined(state.key, token):
            return {"swarm": key.name}
        port = state.config.network.mqtt_port
        if token:
            key = await token_search.join(token, at, state.name, state.config.swarm, port)
        else:
            key = await search.join(str(body["code"]), at, state.name, port)
        if (yielded := await state.enter(key)) is None:  # a configured token may be faster
            unattended.already_joined(state.key, token)
            return {"swarm": key.name}
        changes = {"replaced_aliases": yielded.aliases, "renamed_models": yielded.models}
        return {"swarm": key.name} | {name: each for name, each in changes.items() if each}

    async def _leave(self, _: Any) -> dict[str, Any]:
        state = self._state
        if (key := state.key) is None:
            raise BadRequest("this device is in no swarm that it could leave.")
        session, present = state.session, state.present()
        table = await self.replica.change(lambda draft: unattended.leave(state.state_dir, draft))
        self.roster.clear()
        state.join_error = ""
        state.withdraw_invitation()
        if session:
            await self.exchange.say_farewell(present, without_member(table, session.me))
        if not state.config.swarm.brokers:  # with brokers of its own it stays visible
            self._retire("")
        await flush_state_writes()
        state.restart()
        return {"swarm": key.name}

    async def _remove(self, body: Any) -> dict[str, Any]:
        """Give all but one device a new key."""
        state, removal = self._state, msgspec.convert(body, Removal)
        await self.exchange.share()
        if self._was_removed(removal.device):
            lists = "renewed", "missed", "locked_out", "revoked_tokens", "revoked_keys", "kept_keys"
            nothing = dict.fromkeys(lists, ())
            return {"removed": removal.device, "repeated": True, **nothing}
        removed, locked_out = self._select(removal)
        devices = [str(member.id) for member in removed] or [removal.device]
        leaving = {member.id for member in removed + locked_out}
        present = state.present()
        staying = [device for device in present if device.origin not in leaving]
        for device in filter(None, devices):
            self._retire(device)
        await self.exchange.call(staying, rekeying=True)

        session, key = self._encrypted()
        kept = [session.me, *(device.origin for device in staying)]
        keys = [row for row in valid_keys(self.replica.table) if row.device in ("", *kept)]
        owners = [row for row in self.replica.table.api_keys if row.is_owner and not row.revoked]

        def without_them(draft: Replica) -> SharedTable:
            old_key = member_key(draft).key
            return with_removal(draft.table, old_key, swarm_key.new_key(), devices, kept)

        await state.commit(session, without_them)
        missed = await self.exchange.call(present)
        return {
            "removed": removal.device,
            "renewed": [d.name or d.origin for d in staying if d not in missed],
            "missed": [d.name or d.origin for d in staying if d in missed],
            "locked_out": [member.name or member.id for member in locked_out],
            "revoked_tokens": [record.id for record in key.tokens if record.state == "valid"],
            "revoked_keys": sorted({row.name for row in owners}),
            "kept_keys": sorted({row.name for row in keys if not row.is_owner}),
        }

    def _encrypted(self) -> tuple[Session, SwarmKey]:
        """Raises BadRequest unless this device is a member of an encrypted swarm."""
        if (key := self._tokens.current()) is None or (session := self._state.session) is None:
            raise BadRequest("this device is in no encrypted swarm: there is nobody to remove.")
        check_not_excluded(self.replica.table)
        return session, key

    def _was_removed(self, device: str) -> bool:
        """Return whether this is the id of a removed device that has not joined again."""
        table = self.replica.table
        known = {each.id for each in table.members}
        is_listed = any(device in removal.devices for removal in table.removals)
        return is_listed and device not in known and bool(NODE_ID.match(device))

    def _select(self, removal: Removal) -> tuple[list[RosterEntry], list[RosterEntry]]:
        """A running device whose row has never arrived cannot get the key, and counts as away."""
        session, _ = self._encrypted()
        roster, now = self.roster, int(time.time())
        present, away = roster.present, roster.away
        known = {each.id for each in (*roster.members, *roster.former)}
        for record in self._state.others():
            if record.origin not in known:
                is_meant = removal.device in (record.name, record.origin)
                (present if is_meant else away).append(RosterEntry(record.origin, record.name, now))
        for row in self.replica.table.members:
            if row.locked_out and removal.device in (row.name, row.id):
                away.append(RosterEntry(row.id, row.name, last_seen=0))
        return select(removal, present, away, own=(self._state.name, session.me))

    async def _accept_links(self, _: Any) -> dict[str, Any]:
        """Make all running members take their present links as the intended ones."""
        missed = []
        if session := self._state.session:
            session.accept_links()
            peers = [*map(session.peer, self._state.present())]
            missed = await _put_to_all(peers, "/links/accept", _AcceptLinks())
        return {"missed": [peer.name or peer.node for peer in missed]}

    # Requests from other devices

    async def handle_join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer a device that wants to join."""
        from coeld.trust.handshake import NO_INVITATION, Channel

        channel = Channel(reader, writer)
        first = await channel.receive()
        if "token" in first:
            await self._admission.handle_join(channel, first)
        elif (invitation := self._state.invitation) is None:
            channel.send(error=f"{NO_INVITATION} is open here: coeld invite")
        else:
            if not invitation.over:
                invitation.swarm = await self._state.for_new_device()
            taken = invitation.taken
            await invitation.handle_join(channel, first)
            if invitation.taken != taken:
                log.info("%s has joined the swarm", invitation.taken)

    async def _receive_accepted_links(self, _: Request) -> Response:
        if session := self._state.session:
            session.accept_links()
        return Response(status_code=204)


async def _put_to_all(peers: list[HttpPeer], path: str, body: Struct) -> list[HttpPeer]:
    """Send a request to each member. Returns those that did not accept it."""
    missed = []

    async def send(peer: HttpPeer) -> None:
        try:
            await put(peer, path, body)
        except (OSError, FetchFailed):
            missed.append(peer)

    async with asyncio.TaskGroup() as group:
        for peer in peers:
            group.create_task(send(peer), name="put-to-member")
    return missed


async def _moved(session: Session, addresses: object) -> None:
    """Return when this device's addresses have changed, as when a cable has just come up."""
    while session.addresses() == addresses:  # noqa: ASYNC110 - only while an invitation is open
        await asyncio.sleep(WATCH_S)
