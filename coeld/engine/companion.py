"""What this device does for one caller that leads a group (coeld.engine.lead)."""

import contextlib

from coeld.datapath import frames
from coeld.datapath.frames import Header, Kind
from coeld.datapath.guests import CACHES_PER_CALLER_MAX, Guest, Ledger
from coeld.datapath.ports import Pass
from coeld.engine.kvcache import KVCache
from coeld.engine.lane import Lane
from coeld.engine.member import Member
from coeld.errors import FrameError, PeerError, PeerRefused
from coeld.peers.connection import Connection
from coeld.peers.groups import (
    MEET_S,
    Answer,
    Attach,
    Detach,
    Enquiry,
    Meet,
    Meetings,
    Order,
    Plan,
    Then,
    as_bytes,
    meet,
    read_order,
    reply,
)


class Companion(Guest):
    """One thread, that of the caller's connection."""

    def __init__(self, lane: Lane, ledger: Ledger, meetings: Meetings) -> None:
        self._here, self._meetings = lane.here, meetings
        trunk = self._trunk = lane.here.trunk
        super().__init__(lane, trunk.shape.layers, trunk.context_tokens, ledger)
        self._member: Member | None = None
        self._attached: dict[int, KVCache] = {}
        self._links = contextlib.ExitStack()

    def together(self, connection: Connection, header: Header, payload: memoryview) -> None:
        """Raises PeerError: then the connection is closed, and the group is over."""
        if header.kind is Kind.STEP:
            self._step(header, payload)
            return
        try:
            self._obey(connection, read_order(payload))
        except PeerRefused as exc:
            connection.send(frames.pack_refusal(0, exc), MEET_S)

    def _obey(self, connection: Connection, order: Order) -> None:
        match order:
            case Enquiry(alike):
                if alike:
                    raise PeerRefused("this device computes otherwise: upgrade the one that asks")
                reply(connection, Answer(held=as_bytes(self._here.experts.held.bits)))
            case Meet():
                self._meetings.attend(order, connection)
            case Plan():
                self._join(order)
                reply(connection, Answer())
            case Attach():
                reply(connection, Answer(cached=self._attach(order)))
            case Detach(number, then):
                self._detach(number, then)

    def close(self) -> None:
        self._links.close()
        for number in list(self._attached):
            self._detach(number, "go on")
        super().close()

    def _join(self, plan: Plan) -> None:
        sound = 0 < plan.place < len(plan.seats) and any(seat.bits for seat in plan.seats)
        if not sound or self._member is not None:
            raise FrameError("a group that cannot be")
        wires = {}
        try:
            for place, link in meet(plan, self._here.pool.partner).items():
                wires[place] = self._links.enter_context(contextlib.closing(link)).wire
            for place in range(plan.place):
                came = self._meetings.taken(Meet(plan.number, place))
                wires[place] = self._links.enter_context(came).wire
        except PeerError as exc:
            self._links.close()
            raise PeerRefused(f"devices of the group do not reach each other: {exc}") from exc
        self._member = Member(self._trunk, self._here.experts, plan, wires)

    def _attach(self, order: Attach) -> bool:
        """Whether what the leader goes on from is here."""
        if self._member is None or not order.first < order.stop <= self._layers:
            raise FrameError("a cache that cannot be")
        if len(self._attached) >= CACHES_PER_CALLER_MAX:
            raise PeerRefused(f"{CACHES_PER_CALLER_MAX} caches are in use already")
        self._detach(order.number, "free")
        layers, cache = range(order.first, order.stop), self._here.conversations.take(order.before)
        if order.position == 0:
            cache = self._trunk.new_cache(layers, min(order.capacity, self._trunk.positions))
        if cache is None or cache.layers != layers or cache.length < order.position:
            return False
        cache.number, self._attached[order.number] = order.number, cache
        cache.devices = frozenset(seat.node for seat in self._member.plan.seats)
        self._go_to(cache, order.position, 0)
        return True

    def _detach(self, number: int, then: Then) -> None:
        cache, conversations = self._attached.pop(number, None), self._here.conversations
        if cache is not None and (then == "free" or not cache.length):
            conversations.drop(cache)
        elif cache is not None:
            conversations.keep(cache, ended=then == "rest")

    def _go_to(self, cache: KVCache, position: int, tokens: int) -> None:
        cache.length = position
        del cache.tokens[position:]
        if position + tokens > cache.capacity:
            raise PeerRefused(f"the context here is {cache.capacity} tokens")
        if not self._here.conversations.admit(cache):
            raise PeerRefused("no memory is left for the caches of guests")

    def _step(self, header: Header, payload: memoryview) -> None:
        shape = self._trunk.shape
        step, tokens, x = frames.unpack_step(header, payload)
        cache = self._attached.get(step.number)
        fits = max(tokens) < shape.vocab if x is None else header.hidden == shape.hidden
        if self._member is None or cache is None or cache.length < step.position or not fits:
            raise FrameError("a step that cannot be")
        self._go_to(cache, step.position, header.rows)
        x = self._trunk.embed(tokens) if x is None else x
        asked = Pass(cache, x, cache.layers, step.logits, tokens)
        self._member.run(asked, step.patience_s, step.error)
        cache.length += header.rows
