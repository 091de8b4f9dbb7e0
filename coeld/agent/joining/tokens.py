"""Creates, lists and revokes the swarm's join tokens, and shares them with the other members.

Every member keeps a record of every token, so that each can admit devices. A member sends its
records to each other member whenever they have changed or that one has restarted, and gets the
other's in return. Records only ever go from valid to ended, so all arrive at the same list.
"""

import asyncio
import hmac
import logging
import time
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct, structs
from starlette.requests import Request
from starlette.responses import Response

from coeld.agent.joining.state import SwarmState, put
from coeld.agent.tasks import aligned_delay_s
from coeld.errors import BadRequest, FetchFailed, Starting
from coeld.host.address import is_scoped
from coeld.ids import NodeId
from coeld.settings.network import joined_address
from coeld.trust import join_token, swarm_key
from coeld.trust.join_token import TOKENS_MAX, VALID_S, VALID_S_MAX, TokenRecord
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import DeviceRecord

PATH: Final = "/tokens"
SHARE_S: Final = 1.0
"""Expired tokens, and members that lack a change, are looked for this often."""
REQUESTS_MAX: Final = 4
"""Only so many requests run at a time, since each has a buffer of 1 MB."""

log = logging.getLogger(__name__)


class _NewToken(Struct):
    valid_s: Annotated[int, Meta(ge=1, le=VALID_S_MAX)] = VALID_S


class _Shared(Struct):
    """Forms the body of PUT /tokens, and of its answer."""

    proof: str
    """Proves the current key, because a connection can outlive the key that it was opened with."""
    tokens: Annotated[tuple[TokenRecord, ...], Meta(max_length=TOKENS_MAX)]


class Tokens:
    """`create`, `describe` and `revoke` answer local requests; `take` answers other members."""

    def __init__(self, state: SwarmState) -> None:
        self._state = state
        self._first_seen: dict[str, float] = {}
        """Holds when each token was first seen, by the monotonic clock."""
        self._shared: dict[NodeId, tuple[int, tuple[TokenRecord, ...]]] = {}
        """Records what each member is known to have, and in which of its incarnations."""
        self._requests = asyncio.Semaphore(REQUESTS_MAX)

    def current(self) -> SwarmKey | None:
        """Return the key, with the tokens that have run out marked as expired. A clock that was
        never set may not reach their expiry for years, so the time since the start counts as
        well."""
        if (key := self._state.key) is None:
            return None
        now, running = time.time(), time.monotonic()
        self._first_seen = {r.id: self._first_seen.get(r.id, running) for r in key.tokens}
        self._merge(
            tuple(
                record.ended("expired")
                for record in key.tokens
                if record.expires_at
                <= max(now, record.created_at + running - self._first_seen[record.id])
            )
        )
        return self._state.key

    async def run(self) -> None:
        """Keep the other members' records up to date, until cancelled."""
        while True:
            await self._share()
            await asyncio.sleep(aligned_delay_s(SHARE_S))

    async def create(self, body: Any) -> dict[str, Any]:
        valid_s, state = msgspec.convert(body, _NewToken).valid_s, self._state
        if state.key is None:
            state.enter(SwarmKey(state.config.swarm.name, swarm_key.new_key()))
        if (session := state.session) is None or (key := self.current()) is None:
            raise Starting("this device is restarting with the swarm's key. Ask again in a moment.")
        own = [joined_address(*each) for each in session.addresses() if not is_scoped(each[0])]
        others = state.to_hand_out().neighbours
        token = join_token.new_token(time.time(), valid_s, False, [*own[:3], *others, *own])
        state.save(structs.replace(key, tokens=join_token.added(key.tokens, token)))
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
        tokens = join_token.merged(key.tokens, [record.ended("revoked")])
        self._state.save(structs.replace(key, tokens=tokens))
        log.info("the join token %s was revoked", record.id)
        missed = [device.name or device.origin for device in await self._share()]
        away = [member.name or member.id for member in self._state.roster.away]
        return {"revoked": record.id, "missed": missed + away}

    async def take(self, request: Request) -> Response:
        """Merge another member's records, and answer with the result."""
        if not self._accept(await request.body()):
            return Response(status_code=409)
        assert self._state.key is not None
        return Response(msgspec.json.encode(_shared(self._state.key)))

    async def _share(self) -> list[DeviceRecord]:
        """Send the records to the members that may lack them. Returns those not reached."""
        if (key := self.current()) is None or not key.tokens:
            return []
        present = self._state.present()
        self._shared = {
            d.origin: self._shared[d.origin] for d in present if d.origin in self._shared
        }
        behind = [d for d in present if self._shared.get(d.origin) != (d.incarnation, key.tokens)]
        async with asyncio.TaskGroup() as group:
            sent = [group.create_task(self._send(d, key), name="tokens") for d in behind]
        return [device for device, task in zip(behind, sent, strict=True) if not task.result()]

    async def _send(self, device: DeviceRecord, key: SwarmKey) -> bool:
        async with self._requests:
            if (session := self._state.session) is None:
                return False
            try:
                done = self._accept(await put(session.peer(device), PATH, _shared(key)))
            except (OSError, FetchFailed) as exc:
                done = "HTTP 404" in str(exc)  # an older release, which admits nobody by token
        if done:
            self._shared[device.origin] = device.incarnation, key.tokens
        return done

    def _accept(self, body: bytes) -> bool:
        try:
            shared = msgspec.json.decode(body, type=_Shared)
        except msgspec.DecodeError:
            return False
        key = self._state.key
        if key is None or not hmac.compare_digest(shared.proof.encode(), _proof(key).encode()):
            return False
        self._merge(shared.tokens)
        return True

    def _merge(self, records: tuple[TokenRecord, ...]) -> None:
        assert self._state.key is not None
        tokens = join_token.merged(self._state.key.tokens, records)
        key = structs.replace(self._state.key, tokens=tokens)
        try:
            self._state.save(key)
        except OSError as exc:  # an ended token must end here all the same
            log.warning("changes to the join tokens last only until the next start: %s", exc)
            self._state.key = key


def _shared(key: SwarmKey) -> _Shared:
    return _Shared(_proof(key), key.tokens)


def _proof(key: SwarmKey) -> str:
    return key.derive("token sharing").hex()
