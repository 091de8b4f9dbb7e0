"""Joins with a token: finds members that know it, or founds a swarm if there are none.

A member is first asked whether it knows the token's id, which costs neither side any computing:

    new device    "j", {"token": ID}         member    {"rank": …} or {"error": …}

The handshake (`handshake.py`) then runs with one of those that do, on a new connection.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from coeld.agent.joining.search import ROUND_S, SEARCH_S, Browser, parsed, survey
from coeld.errors import BadRequest, Unavailable
from coeld.host.tcp import Address
from coeld.settings.network import SwarmSettings, joined_address, split_address
from coeld.trust import swarm_key
from coeld.trust.handshake import WrongDevice, connected
from coeld.trust.join_token import Token
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import Name
from coeld.wire.shared_table import TokenRecord

PREFIX: Final = "token"
"""The names of token announcements begin with this."""
FOUND_AFTER_S: Final = 2.0
"""A device searches this long before it founds a swarm. One that was founded in vain merges."""
PAUSE_S_MAX: Final = 5.0
"""Attempts to join are at most this far apart while nothing changes."""
NEW_TOKEN: Final = "Make a new one on a member: coeld invite --token"


class JoinerInfo(Struct):
    """Holds what a device sends with its proof of the token."""

    name: Name
    swarm: SwarmKey | None = None
    """The device includes its swarm if the same token has founded that."""


class Backoff:
    """Spaces attempts further and further apart, until their situation changes."""

    def __init__(self, pause_s_max: float) -> None:
        self._pause_s_max = pause_s_max
        self._situation: object = None
        self.pause_s = self._due = 0.0

    def is_due(self, situation: object) -> bool:
        now = time.monotonic()
        if situation != self._situation:
            self._situation, self.pause_s = situation, ROUND_S
        elif now < self._due:
            return False
        self.pause_s = min(1.5 * self.pause_s, self._pause_s_max)
        self._due = now + self.pause_s
        return True


async def find_members(
    token_id: str, places: Iterable[Address], own_port: int, except_rank: str | None = None
) -> list[Address]:
    """Return the addresses of members that accept the token, by the rank of their swarm. Raises
    BadRequest if one knows that it has ended, for the others may not have learnt that yet."""

    async def ask(address: Address) -> tuple[str, Address] | BadRequest | None:
        async with connected(*address) as channel:
            channel.send(token=token_id)
            try:
                rank = (await channel.receive()).get("rank")
            except WrongDevice:
                return None
            except BadRequest as exc:
                return exc
        return None if rank is None or rank == except_rank else (rank, address)

    ranked = []
    for answer in await survey(places, ask, own_port):
        if isinstance(answer, BadRequest):
            raise answer
        ranked.append(answer)
    return [address for _, address in sorted(ranked, key=lambda each: each[0])]


async def exchange(address: Address, token: TokenRecord, introduction: JoinerInfo) -> SwarmKey:
    """Return the key of the member at that address. Raises BadRequest, OSError, Unavailable."""
    async with connected(*address) as channel:
        message = msgspec.json.encode(introduction)
        return await channel.request_key(token.password, message, token=token.id)


class TokenSearch:
    """Searches for the swarm of a token. Use it with `contextlib.aclosing`."""

    def __init__(
        self, swarm: SwarmSettings, name: str, own_port: int = 0, at: Iterable[Address] = ()
    ) -> None:
        """`name` and `own_port` are this device's, and `at` lists more addresses to try."""
        self._swarm, self._name, self._own_port = swarm, name, own_port
        self._named = [*at, *parsed(swarm.neighbours)]
        self._browser, self._backoff = Browser(PREFIX), Backoff(PAUSE_S_MAX)
        self._began = time.monotonic()
        self._known: set[str] = set()
        """A swarm has answered for the tokens with these ids, so none must be founded with them."""

    async def attempt(self, token: Token) -> SwarmKey | None:
        """Search once, and return None if it is worth another round. Raises BadRequest if the token
        has ended."""
        may_found = token.founds and time.monotonic() - self._began >= FOUND_AFTER_S
        services = await self._browser.services() if self._swarm.discovery == "mdns" else []
        places = [a for each in services if token.id in each.properties for a in each.addresses]
        places += self._named + parsed(token.addresses)
        if not self._backoff.is_due((token, may_found, places)):
            return None
        try:
            members = await find_members(token.id, places, self._own_port)
        except BadRequest as exc:
            self._known.add(token.id)
            raise BadRequest(f"{exc}. {NEW_TOKEN}") from exc
        for address in members:
            with contextlib.suppress(OSError, Unavailable, BadRequest):
                key = await exchange(address, token.record, JoinerInfo(self._name))
                return key.with_neighbours([joined_address(*address)])
        if members or not may_found or token.id in self._known:
            return None
        if time.time() >= token.expires_at:
            raise BadRequest(f"the join token {token.id} is expired. {NEW_TOKEN}")
        return swarm_key.founded(self._swarm.name, token, time.time())

    async def aclose(self) -> None:
        await self._browser.aclose()


async def join(
    token: Token, at: str, name: str, swarm: SwarmSettings, own_port: int = 0
) -> SwarmKey:
    """Search for SEARCH_S, also at the address `at`. Raises ConfigError, Unavailable, and
    BadRequest if the token has ended."""
    search = TokenSearch(swarm, name, own_port, [split_address("--at", at)] if at else [])
    with contextlib.suppress(TimeoutError):
        async with contextlib.aclosing(search), asyncio.timeout(SEARCH_S):
            while not (key := await search.attempt(token)):  # noqa: ASYNC110 - it is elsewhere
                await asyncio.sleep(ROUND_S)
            return key
    raise Unavailable(not_found(token))


def not_found(token: Token) -> str:
    """Return the message for the owner when no member answers."""
    if time.time() >= token.expires_at:
        return f"no member accepts the join token {token.id}, which seems expired. {NEW_TOKEN}"
    return (
        f"no member that knows the join token {token.id} was found. Is one on, and are ports "
        "1884/tcp and 5353/udp open? Without multicast, name a member in swarm.neighbours."
    )
