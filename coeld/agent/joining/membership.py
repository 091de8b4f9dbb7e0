"""Invites, joins, leaves, and removes devices from the swarm.

What a swarm's key protects holds as long as the right devices have it. `coeld invite` makes one
when there is none, so the first device needs no other. To remove a device is to give all others a
new key: over TLS to each, which shows a certificate of its own, so that the removed one cannot take
anybody's place. A member that does not answer is tried again for a while, and has to join anew
after that.

Only users of the unix socket may ask for any of this, except that an owner's key may invite.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Struct, structs
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from coeld.agent.api.server.local import Act, local_route
from coeld.agent.http_client import HttpPeer
from coeld.agent.joining import unattended
from coeld.agent.joining.removal import Removal, select
from coeld.agent.joining.state import Session, SwarmState, put
from coeld.agent.joining.tokens import PATH as TOKENS_PATH
from coeld.agent.joining.tokens import Tokens
from coeld.agent.tasks import aligned_delay_s, run_until
from coeld.errors import BadRequest, FetchFailed
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import joined_address
from coeld.trust import join_token, swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import DeviceRecord, Node

if TYPE_CHECKING:  # cryptography takes memory
    from coeld.agent.joining.admission import Admission

RETRY_S: Final = 2.0
MISSED_S: Final = 600.0
"""A member that has missed a new key is tried again for this long."""
REPLY_S: Final = 0.2
"""A new key is adopted after this delay, so that the reply leaves before its connection closes."""
WATCH_S: Final = 1.0
"""The list of members is updated this often."""

log = logging.getLogger(__name__)


class _NewKey(SwarmKey, frozen=True):
    """Forms the body of PUT /key. Older releases neither send nor read `removed`."""

    removed: tuple[NodeId, ...] = ()


class _Left(Struct):
    """Forms the body of PUT /left."""

    device: Node


class _AcceptLinks(Struct):
    """Forms the empty body of PUT /links/accept."""


class Membership:
    """Handles a device's membership requests, over all restarts of the agent in this process."""

    _admission: "Admission"

    def __init__(
        self,
        state_dir: Path,
        name: str,
        config: Config,
        restart: Callable[[], None],
        others: Callable[[], list[DeviceRecord]],
        retire: Callable[[str], Awaitable[None]],
    ) -> None:
        """`name` is this device's. `restart` restarts the agent after it has joined or left.
        `retire` deletes a device ("" for this one) from Home Assistant. Raises StartError."""
        self._state = SwarmState(state_dir, name, config, restart, others)
        self.roster = self._state.roster
        self._tokens, self._retire = Tokens(self._state), retire
        self._invited = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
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
        handlers = {
            "/key": self._receive_key,
            "/left": self._receive_left,
            "/links/accept": self._receive_accepted_links,
            TOKENS_PATH: self._tokens.take,
        }
        self.for_devices = [Route(path, take, methods=["PUT"]) for path, take in handlers.items()]
        """These are served to the other members."""

    @property
    def key(self) -> SwarmKey | None:
        return self._state.key

    def status(self) -> dict[str, Any]:
        """Return, for `network` in /status, the other members and why joining by token has failed.
        That replaces the usual advice."""
        self._state.present()
        members = [
            {"node": member.id, "name": member.name, "last_seen": member.last_seen}
            for member in self.roster.members
        ]
        join_error = self._state.join_error
        advice = {"advice": join_error} if join_error else {}
        return {"members": members, "token_trouble": join_error} | advice

    def hide_former_members(self, status: dict[str, Any]) -> None:
        """Drop devices that were removed or have left from the lists of /status. Gossip and the
        bus go on remembering them for a while."""
        roster, node, bus = self.roster, status["node"], status["bus"]
        former = {each.id for each in roster.former} - {each.id for each in roster.members}
        addresses = roster.former_addresses()

        def is_former(link: dict[str, Any]) -> bool:
            address = joined_address(link["host"].partition("%")[0], link["port"])
            return link["node"] in former or address in addresses

        node["members"] = [
            each
            for each in node["members"]
            if each["node"] not in former or each["status"] in ("alive", "suspect")
        ]
        bus["links"] = [link for link in bus["links"] if link["up"] or not is_former(link)]

    def begin(self, session: Session) -> None:
        """Start a session, in which this device runs with its key."""
        from coeld.agent.joining.admission import Admission

        self._state.opened, self._admission = session, Admission(self._state, self._tokens)

    def close(self) -> None:
        """End the session."""
        self._state.opened = None
        self.roster.flush()
        for task in self._tasks:
            task.cancel()

    async def run(self) -> None:
        """Do the background work, with or without a key, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(unattended.join(self._state), name="join")
            if session := self._state.opened:
                group.create_task(self._announce(session), name="invitations")
                group.create_task(self._watch(), name="roster")
                group.create_task(self._tokens.run(), name="tokens")
                group.create_task(self._admission.run(), name="admission")

    async def _announce(self, session: Session) -> None:
        """Announce open invitations on the local network."""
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

    async def _watch(self) -> None:
        while True:
            if self._state.present():
                self._state.join_error = ""
            await asyncio.sleep(aligned_delay_s(WATCH_S))

    # Requests from this machine

    async def _invite(self, _: Any) -> dict[str, Any]:
        from coeld.trust.invitation import VALID_S, Invitation

        state = self._state
        if state.key is None:
            state.enter(SwarmKey(state.config.swarm.name, swarm_key.new_key()))
        state.withdraw_invitation()
        state.invitation = invitation = Invitation(state.to_hand_out())
        self._invited.set()
        return {"code": invitation.code, "valid_s": VALID_S, "swarm": invitation.swarm.name}

    async def _join(self, body: Any) -> dict[str, Any]:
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
        if not unattended.already_joined(state.key, token):  # a configured token may be faster
            state.enter(key)
        return {"swarm": key.name}

    async def _leave(self, _: Any) -> dict[str, Any]:
        state = self._state
        if (key := state.key) is None:
            raise BadRequest("this device is in no swarm that it could leave.")
        session, present = state.session, state.present()
        unattended.leave(state.state_dir, key, self.roster)
        state.key, state.join_error = None, ""
        state.withdraw_invitation()
        if session:
            await _put_to_all([*map(session.peer, present)], "/left", _Left(session.me))
        if not state.config.swarm.brokers:  # with brokers of its own it stays visible
            await self._retire("")
        state.restart()
        return {"swarm": key.name}

    async def _remove(self, body: Any) -> dict[str, Any]:
        """Give all but one device a new key."""
        state = self._state
        if (key := self._tokens.current()) is None or (session := state.session) is None:
            raise BadRequest("this device is in no encrypted swarm: there is nobody to remove.")
        removal, present = msgspec.convert(body, Removal), state.present()
        own = state.name, session.me
        removed, locked_out = select(removal, self.roster.present, self.roster.away, own)
        ids = tuple(member.id for member in removed)
        new = _NewKey(key.name, swarm_key.new_key(), removed=ids)
        old_tls = session.credentials.http
        staying = [
            replace(session.peer(device), tls=lambda: old_tls)
            for device in present
            if device.origin not in ids
        ]
        for device in filter(None, ids or (removal.device,)):
            await self._retire(device)
        session.rekeying()
        missed = await _put_to_all(staying, "/key", new)
        for peer in missed:
            self._spawn(self._resend_key(peer, new))
        self._adopt(new)
        return {
            "removed": removal.device,
            "renewed": [peer.name or peer.node for peer in staying if peer not in missed],
            "missed": [peer.name or peer.node for peer in missed],
            "locked_out": [member.name or member.id for member in locked_out],
            "revoked_tokens": [record.id for record in key.tokens if record.state == "valid"],
        }

    async def _resend_key(self, peer: HttpPeer, key: _NewKey) -> None:
        """A member that never gets the key is locked out, and forgotten like one that was away."""
        has_key = False
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MISSED_S):
                    while await _put_to_all([peer], "/key", key):  # noqa: ASYNC110 - elsewhere
                        await asyncio.sleep(RETRY_S)
                    has_key = True
                    log.info("%s has the swarm's new key now", peer.name or peer.node)
        finally:
            if not has_key:
                self.roster.forget(each.id for each in self.roster.away if each.id == peer.node)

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
            taken = invitation.taken
            invitation.swarm = self._state.to_hand_out()
            await invitation.handle_join(channel, first)
            if invitation.taken != taken:
                log.info("%s has joined the swarm", invitation.taken)

    async def _receive_key(self, request: Request) -> Response:
        """Accept the new key that follows a removal."""
        try:
            new = msgspec.json.decode(await request.body(), type=_NewKey)
        except msgspec.DecodeError:
            return Response(status_code=400)
        if self.key is None:  # it has left, and hands over
            return Response(status_code=410)
        if session := self._state.session:
            session.rekeying()
        self._spawn(self._adopt_soon(new))
        return Response(status_code=204)

    async def _receive_left(self, request: Request) -> Response:
        """A member has left, so it is not one that a removal would lock out."""
        try:
            left = msgspec.json.decode(await request.body(), type=_Left)
        except msgspec.DecodeError:
            return Response(status_code=400)
        self._state.present()
        self.roster.forget([left.device])
        if self.key:
            with contextlib.suppress(OSError):  # an outdated address only costs attempts
                self._state.save(self._without_former_neighbours(self.key))
        return Response(status_code=204)

    async def _receive_accepted_links(self, _: Request) -> Response:
        if session := self._state.session:
            session.accept_links()
        return Response(status_code=204)

    async def _adopt_soon(self, new: _NewKey) -> None:
        await asyncio.sleep(REPLY_S)
        log.info("the swarm has a new key: a device was removed")
        self._adopt(new)

    # Helpers

    def _adopt(self, new: _NewKey) -> None:
        if self.key is None or self._state.session is None:  # it has left meanwhile
            return
        self._state.present()
        self.roster.forget([*new.removed, *(member.id for member in self.roster.away)])
        self._state.switch(self._without_former_neighbours(self.key.rekeyed(new.key)))

    def _without_former_neighbours(self, key: SwarmKey) -> SwarmKey:
        former = self.roster.former_addresses()
        return structs.replace(key, neighbours=tuple(n for n in key.neighbours if n not in former))

    def _spawn(self, work: Any) -> None:
        task = asyncio.create_task(work, name="new-key")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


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
