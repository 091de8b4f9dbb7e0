"""What the devices of a group say to each other, and how they meet.

The leader's orders travel in GROUP frames, as JSON. Each device connects to those behind it in the
group and says Meet; from then on that connection is the kernels' own (coeld/engine/native/step.h).
The end that was called keeps it in the thread that serves it, until the group is over.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct

from coeld.datapath import frames
from coeld.datapath.frames import Header, Kind
from coeld.errors import FrameError, PeerError, PeerGone, PeerSlow
from coeld.ids import NodeId
from coeld.peers.calls import Address, Outgoing, wait_for
from coeld.peers.connection import Connection
from coeld.records import Host, Node, Port
from coeld.shares import GROUP_MAX, WORK_MAX

MEET_S: Final = 2.0
"""For devices that have just answered their leader to find each other."""
WAITING_MAX: Final = 2 * GROUP_MAX
"""Connections that no group has taken yet."""

Number = Annotated[int, Meta(ge=0, lt=1 << 62)]
Then = Literal["free", "rest", "go on"]
"""What becomes of a cache: nothing; perhaps the next turn of a conversation; another group."""


class Enquiry(Struct, frozen=True, tag=True):
    """Are you there, and what do you hold?"""

    alike: str = ""
    """Anything else is of a version whose sums have other bits."""


class Seat(Struct, frozen=True, array_like=True):
    """A device in a group."""

    node: Node
    work: Annotated[int, Meta(ge=1, le=WORK_MAX)]
    address: tuple[Host, Port]
    held: bytes
    """Its lots: see `as_bytes`."""

    @property
    def bits(self) -> int:
        return int.from_bytes(self.held, "little")


class Plan(Struct, frozen=True, tag=True):
    """Meet the others of this group, in which you have that place."""

    number: Number
    place: Number
    seats: Annotated[tuple[Seat, ...], Meta(max_length=GROUP_MAX)]


class Meet(Struct, frozen=True, tag=True):
    """This connection is that of a group, from one of its places."""

    group: Number
    place: Number


class Attach(Struct, frozen=True, tag=True):
    """Go on from `position` of a cache of layers first..stop-1, under a new number."""

    before: Number
    number: Number
    first: Number
    stop: Number
    position: Number
    capacity: Number
    """Tokens: the context of the leader."""


class Detach(Struct, frozen=True, tag=True):
    """This group is done with a cache. Not answered."""

    number: Number
    then: Then


class Answer(Struct, frozen=True):
    held: bytes = b""
    """To an Enquiry."""
    cached: bool = False
    """To an Attach."""


Order = Enquiry | Plan | Meet | Attach | Detach


def as_bytes(lots: int) -> bytes:
    """Of coeld.shares.lot_bits."""
    return lots.to_bytes(lots.bit_length() // 8 + 1, "little")


def read_order(payload: memoryview) -> Order:
    """Raises FrameError."""
    order: Order = _read(payload, Order)
    return order


def reply(connection: Connection, answer: Answer) -> None:
    """Raises PeerError."""
    connection.send(frames.pack_group(msgspec.json.encode(answer)), MEET_S)


def _read(payload: memoryview, kind: Any) -> Any:
    try:
        return msgspec.json.decode(payload, type=kind)
    except (ValueError, RecursionError) as exc:
        raise FrameError(f"malformed GROUP: {exc}") from exc


class Partner(Outgoing):
    """A connection that this device has begun to another one of its group."""

    answer: Answer | None = None
    """To the last order."""

    def order(self, order: Order) -> None:
        """Raises PeerError."""
        self.answer = None
        self.begin(frames.pack_group(msgspec.json.encode(order)))

    def expect(self, header: Header) -> None:
        if self.said is None:
            super().expect(header)
        elif header.kind not in (Kind.GROUP, Kind.ERROR):
            raise FrameError(f"unexpected {header.kind.name} from a device of this group")

    def _deliver(self, header: Header, payload: memoryview) -> None:
        if self.said is None:
            super()._deliver(header, payload)
        elif header.kind is Kind.ERROR:
            raise frames.refusal(payload)
        else:
            self.answer = _read(payload, Answer)


def answers(
    partners: Collection[Partner],
    within_s: float,
    blame: Callable[[NodeId, PeerError], None] = lambda _node, _error: None,
) -> list[Answer]:
    """Of all to their last order. Raises PeerError, of which `blame` is told first."""
    until_s = time.monotonic() + within_s
    while silent := [partner for partner in partners if partner.answer is None]:
        wait_for(silent, until_s)
        for partner in silent:
            try:
                partner.pump()
                if partner.answer is None and time.monotonic() >= until_s:
                    raise PeerSlow(f"{partner.node} does not answer")
            except PeerError as exc:
                blame(partner.node, exc)
                raise
    return [partner.answer for partner in partners if partner.answer is not None]


def meet(plan: Plan, dial: Callable[[NodeId, Address], Partner]) -> dict[int, Partner]:
    """Connections to all places behind this one. Raises PeerError."""
    found: dict[int, Partner] = {}
    with contextlib.ExitStack() as begun:
        for place, seat in enumerate(plan.seats[plan.place + 1 :], plan.place + 1):
            found[place] = begun.enter_context(contextlib.closing(dial(seat.node, seat.address)))
            found[place].order(Meet(plan.number, plan.place))
        answers(found.values(), MEET_S)
        begun.pop_all()
    return found


class Meetings:
    """Where connections that others have begun are given to their groups. Any thread."""

    def __init__(self) -> None:
        self._waiting: dict[Meet, Connection] = {}
        self._used: set[Connection] = set()
        self._changed = threading.Condition()

    def attend(self, met: Meet, connection: Connection) -> None:
        """Keep a connection for a group. Raises PeerError when that is over."""
        reply(connection, Answer())
        with self._changed:
            if len(self._waiting) >= WAITING_MAX or met in self._waiting:
                raise FrameError("too many groups are being formed here")
            self._waiting[met] = connection
            self._changed.notify_all()
            if not self._changed.wait_for(lambda: self._waiting.get(met) is not connection, MEET_S):
                del self._waiting[met]
            self._changed.wait_for(lambda: connection not in self._used)
        raise PeerGone("the group is over")

    @contextlib.contextmanager
    def taken(self, met: Meet) -> Iterator[Connection]:
        """Raises PeerSlow."""
        with self._changed:
            if not self._changed.wait_for(lambda: met in self._waiting, MEET_S):
                raise PeerSlow(f"device {met.place} has not come")
            self._used.add(connection := self._waiting.pop(met))
            self._changed.notify_all()
        try:
            yield connection
        finally:
            with self._changed:
                self._used.remove(connection)
                self._changed.notify_all()
