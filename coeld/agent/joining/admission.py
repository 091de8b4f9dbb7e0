"""Admits devices by token, and merges swarms that one token has founded.

Devices that boot together with a token may each found a swarm before they find each other. While
that token is valid, every member of such a swarm looks for the others. Two members that meet
exchange their keys, protected by the token, and the one whose swarm has the larger rank switches.
The members that it leaves behind do the same by themselves: they have the token and its address.
Ranks never change, so all end up in the swarm with the smallest. A swarm that was not founded by
the token has no rank, and never switches.
"""

import asyncio
import contextlib
import logging
from typing import Final

import msgspec

from coeld.agent.joining.search import ROUND_S, Browser, announced, parsed
from coeld.agent.joining.state import SwarmState
from coeld.agent.joining.token_search import (
    PREFIX,
    Backoff,
    JoinerInfo,
    exchange,
    find_members,
)
from coeld.agent.joining.tokens import Tokens
from coeld.agent.support.tasks import aligned_delay_s
from coeld.errors import BadRequest, ModelError, Unavailable
from coeld.host.tcp import Address
from coeld.settings.network import joined_address
from coeld.swarm.table.replication import merged
from coeld.trust.handshake import NO_INVITATION, Channel, Line
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.shared_table import TokenRecord

ANNOUNCE_S: Final = 1.0
"""The announcement is checked this often for being out of date."""
CHECK_S_MAX: Final = 4.0
"""Checks for other swarms are at most this far apart. A newly founded one checks much more
often."""
APART_S: Final = 5.0
"""A refusal is reported once searches are this far apart. Before that, it may come from a member
of this swarm that gossip has not yet reached."""
PAUSE_S_MAX: Final = 30.0
"""Searches for other swarms are at most this far apart while nothing changes."""

log = logging.getLogger(__name__)


class Admission:
    """Handles the part of join tokens that faces devices outside the swarm."""

    def __init__(self, state: SwarmState, tokens: Tokens) -> None:
        self._state, self._tokens = state, tokens
        self._computing = asyncio.Lock()
        """Strangers may start any number of handshakes, which must not starve the agent."""

    async def run(self) -> None:
        """Announce the tokens and look for swarms to merge with, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._find_other_swarms(), name="merging")
            if self._state.config.swarm.discovery == "mdns":
                group.create_task(self._announce(), name="token-announcement")

    async def handle_join(self, channel: Channel, first: Line) -> None:
        """Answer a device whose `first` line names a token. Raises what Channel raises."""
        if (record := self._valid(channel, first["token"])) is None:
            return
        if "spake" not in first:
            channel.send(rank=self._key.rank)
            return
        async with self._computing:
            await channel.challenge(record.password, first)
        proof = await channel.receive_proof()
        key = None if proof is None else await self._state.for_new_device()
        if self._valid(channel, record.id) is None:  # it may have been revoked meanwhile
            return
        if proof is None or key is None:
            channel.send(error="the token is wrong")
            return
        newcomer = msgspec.json.decode(proof, type=JoinerInfo)
        channel.send_key(key)
        if newcomer.swarm is None:
            log.info("%r has joined the swarm with the token %s", newcomer.name, record.id)
        elif record.id == self._key.founded_by:
            await self._merge(newcomer.swarm)

    @property
    def _key(self) -> SwarmKey:
        assert self._state.key is not None
        return self._state.key

    def _valid(self, channel: Channel, token_id: str) -> TokenRecord | None:
        """Return the token's record if it is valid. Otherwise send the other device the reason."""
        key = self._tokens.current()
        record = key.token(token_id) if key else None
        if record is None:
            channel.send(error=f"{NO_INVITATION} with this token is open here")
        elif record.state != "valid":
            channel.send(error=f"the join token {record.id} is {record.state}")
        return record if record and record.state == "valid" else None

    async def _announce(self) -> None:
        while True:
            announcement = self._announcement()
            addresses, properties = announcement
            async with contextlib.AsyncExitStack() as stack:
                if properties:
                    await stack.enter_async_context(announced(PREFIX, addresses, properties))
                while self._announcement() == announcement:  # noqa: ASYNC110 - several sources
                    await asyncio.sleep(aligned_delay_s(ANNOUNCE_S))

    def _announcement(self) -> tuple[list[Address], dict[str, str]]:
        """Revoked tokens and the founding one stay announced, so that a device that still has one
        learns why it is refused, and does not found a swarm of its own."""
        key, session = self._state.key, self._state.session
        if key is None or session is None:
            return [], {}
        now = self._tokens.now()
        ids = [r.id for r in key.tokens if r.expires_at > now or r.id == key.founded_by]
        properties = dict.fromkeys(ids, "1") | {"rank": key.rank} if ids else {}
        return list(session.addresses()), properties

    def _founding_token(self) -> TokenRecord | None:
        """Return the token that founded this swarm, while it is valid."""
        key = self._tokens.current()
        record = key.token(key.founded_by) if key else None
        return record if record and record.state == "valid" else None

    async def _find_other_swarms(self) -> None:
        state, backoff = self._state, Backoff(PAUSE_S_MAX)
        uses_mdns = state.config.swarm.discovery == "mdns"
        async with contextlib.aclosing(Browser(PREFIX)) as browser:
            while record := self._founding_token():
                key = self._key
                services = await browser.services() if uses_mdns else []
                rivals = [each for each in services if each.properties.get("rank") != key.rank]
                announced_at = (a for r in rivals if record.id in r.properties for a in r.addresses)
                away = (address for member in state.roster.away for address in member.addresses)
                named = *state.config.swarm.neighbours, *key.neighbours, *away
                places = [*announced_at, *parsed(named)]
                own = state.session.addresses() if state.session else ()
                if own and backoff.is_due((key.rank, own, places)):
                    try:
                        await self._meet(record, places, own_port=own[0][1])
                    except BadRequest as exc:
                        if backoff.pause_s >= APART_S:
                            self._report_apart(exc)
                await asyncio.sleep(min(max(backoff.pause_s / 4, ROUND_S), CHECK_S_MAX))

    async def _meet(self, record: TokenRecord, places: list[Address], own_port: int) -> None:
        """Merge with the first-ranked of the other swarms that answer at these places. Raises
        BadRequest if a device there knows that the token has ended."""
        rank = self._key.rank
        for address in await find_members(record.id, places, own_port, except_rank=rank):
            if self._founding_token() is None or self._key.rank != rank:
                return
            with contextlib.suppress(OSError, Unavailable, BadRequest, ModelError):
                key = await self._state.for_new_device()
                key = msgspec.structs.replace(key, aliases=())  # too long
                ours = JoinerInfo(self._state.name, key)
                await self._merge(await exchange(address, record, ours), address)
                return

    def _report_apart(self, refusal: BadRequest) -> None:
        if self._state.session and not self._state.present():
            self._state.report(
                f"this device cannot join the swarm of its join token, because {refusal}. Run "
                "`coeld leave`, and join with a code or a new token."
            )

    async def _merge(self, theirs: SwarmKey, address: Address | None = None) -> None:
        """Switch to the other swarm if it ranks first. `address`: where this device has found it.
        Raises ModelError, OSError."""
        state = self._state
        record = self._founding_token()
        if record is None or theirs.founded_by != record.id:
            return
        found_at = [joined_address(*address)] if address else []
        ours = state.to_hand_out()

        def combined(own: SwarmKey) -> SwarmKey | None:
            if own.founded_by != record.id or own.rank <= theirs.rank:  # it has merged meanwhile
                return None
            key = theirs.with_table(merged(theirs.table, own.table))
            return key.with_neighbours((*found_at, *own.neighbours))

        if theirs.rank < ours.rank:
            log.info("merging into an earlier swarm that the token %s has founded", record.id)
            await state.switch(combined, (theirs.name, theirs.brokers) != (ours.name, ours.brokers))
        else:
            state.replica.accept(state.replica.table, key=self._key.with_neighbours(found_at))
        if address and (session := state.session):
            session.introduce(address)
