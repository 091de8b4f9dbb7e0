"""Creates, lists and revokes the swarm's join tokens.

Their records are rows of the shared table, so every member can admit devices.

One wrong clock must not end a token early, since that is final on all members. So a token expires
when more than half of the running members' clocks say so, which for two is the earlier clock. It is
dated by the later of two, and so outlasts the correction of either. In any case it expires once a
member has held it for its lifetime, by the monotonic clock.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from statistics import median_high, median_low
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from coeld.agent.joining.state import SwarmState, member_key
from coeld.agent.shared_state.replica import Replica
from coeld.errors import BadRequest, Starting
from coeld.host.address import is_scoped
from coeld.settings.network import joined_address
from coeld.swarm.table.replication import with_rows
from coeld.trust import join_token, swarm_key
from coeld.trust.join_token import VALID_S, VALID_S_MAX, Token
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.shared_table import SharedTable, TokenRecord

log = logging.getLogger(__name__)


class _NewToken(Struct):
    valid_s: Annotated[int, Meta(ge=1, le=VALID_S_MAX)] = VALID_S


class Tokens:
    """`create`, `describe` and `revoke` answer local requests."""

    def __init__(
        self,
        state: SwarmState,
        share: Callable[[], Awaitable[list[str]]],
        clocks: Callable[[], Sequence[float]],
    ) -> None:
        """`share` sends the table to the members, and names those that it has not reached. `clocks`
        returns the Unix times of other members."""
        self._state = state
        self._share = share
        self._clocks = clocks
        self._first_seen: dict[str, float] = {}
        """Holds when each token was first seen, by the monotonic clock."""

    def now(self) -> float:
        """Return the Unix time by which tokens expire."""
        return median_low([time.time(), *self._clocks()])

    def current(self) -> SwarmKey | None:
        """Return the key, with the tokens that have run out marked as expired. While the other
        members are away, what only this device's clock says applies here, and is not shared."""
        if (key := self._state.key) is None:
            return None
        now, running = self.now(), time.monotonic()
        self._first_seen = {r.id: self._first_seen.get(r.id, running) for r in key.tokens}
        is_alone = self._state.session is not None and not self._state.roster.members
        is_confirmed = is_alone or bool(self._clocks())
        final, doubtful = list[TokenRecord](), list[TokenRecord]()
        for record in (each for each in key.tokens if each.state == "valid"):
            held_s = running - self._first_seen[record.id]
            if held_s >= record.expires_at - record.created_at:
                final.append(record.ended("expired"))
            elif now >= record.expires_at:
                (final if is_confirmed else doubtful).append(record.ended("expired"))
        replica = self._state.replica
        if final:
            replica.accept(with_rows(replica.table, SharedTable(tokens=tuple(final))))
        if doubtful and replica.key:
            table = with_rows(replica.table, SharedTable(tokens=tuple(doubtful)))
            return replica.key.with_table(table)
        return replica.key

    async def create(self, body: Any) -> dict[str, Any]:
        valid_s, state = msgspec.convert(body, _NewToken).valid_s, self._state
        if state.key is None:
            await state.enter(SwarmKey(state.config.swarm.name, swarm_key.new_key()))
        if (session := state.session) is None or (key := self.current()) is None:
            raise Starting("this device is restarting with the swarm's key. Ask again in a moment.")
        own = [joined_address(*each) for each in session.addresses() if not is_scoped(each[0])]
        others = state.to_hand_out().neighbours
        now = median_high([time.time(), *self._clocks()])
        token = join_token.new_token(now, valid_s, False, [*own[:3], *others, *own])
        await state.replica.change(lambda draft: add_token(draft, token))
        log.info("the join token %s was created", token.id)
        await self._share()
        return {
            "token": token.text,
            "id": token.id,
            "expires_at": token.expires_at,
            "swarm": key.name,
        }

    async def describe(self, _: Any) -> dict[str, Any]:
        key = self.current()
        shown = "id", "state", "created_at", "expires_at"
        records = key.tokens if key else ()
        return {"tokens": [{name: getattr(record, name) for name in shown} for record in records]}

    async def revoke(self, body: Any) -> dict[str, Any]:
        key = self.current()
        if key is None or (record := key.token(str(body["id"]))) is None:
            raise BadRequest("this swarm has no token with that id. See: coeld invite --list")
        rows = SharedTable(tokens=(record.ended("revoked"),))

        def command(draft: Replica) -> None:
            if draft.key:  # it may have left meanwhile
                draft.commit(with_rows(draft.table, rows))

        await self._state.replica.change(command)
        log.info("the join token %s was revoked", record.id)
        return {"revoked": record.id, "missed": await self._share()}


def add_token(replica: Replica, token: Token) -> None:
    """Raises BadRequest, OSError."""
    member_key(replica)
    join_token.check_room(replica.table.tokens, token)
    replica.commit(with_rows(replica.table, SharedTable(tokens=(token.record,))))
