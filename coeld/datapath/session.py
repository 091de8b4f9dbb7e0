"""A request's caches along its route, and how they are brought in line with its tokens.

`Session.sync` is all there is to a first prompt, the next turn of a conversation, a device that is
lost and new routes. What spans have cached of these tokens stays, what belongs to others goes, and
what is missing the next passes run. Caches cannot move, but the rows that entered a span are kept
by whoever decodes. So when a device is lost, only its layers are run again, elsewhere, on the rows
that entered them then, chunk by chunk as the first time (Petals keeps the inputs of its servers'
blocks for the same reason: Borzunov et al., 2023). All other spans are skipped, and the bits are
those of an undisturbed run, for a row's result does not depend on the rows beside it.

A span is also run again if the rows that come out of it are wanted and not known: where one of the
new route begins at a layer at which none began before.
"""

import itertools
import time
from collections.abc import Callable, Collection, Sequence, Set
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from coeld.datapath.ports import OWN_LINE, Cache, Releasing, Rows
from coeld.ids import Lot, NodeId
from coeld.routes import Route, RouteTable, Span

NUMBER_MAX: Final = (1 << 32) - 1
"""Of the protocol's field."""
RESTING_MAX: Final = 2
"""Sessions of ended answers: a conversation, and what an application asks beside it, such as a
title."""
RESTING_S: Final = 600.0
"""As long as somebody may think about the next question."""

_numbers = itertools.count(1)


def new_number() -> int:
    """For a span's caches, or a line: not given twice while it is in use, never 0."""
    return next(_numbers) % NUMBER_MAX + 1


class SpanLost(Exception):
    """A span of the route cannot be run: the session has to be brought in line with another."""


def route_of(
    table: RouteTable | None, me: NodeId, layers: int, lost: Collection[NodeId] = ()
) -> Route:
    """Which device runs which of a request's layers: as the table says, but without `lost` devices
    and those that have no address."""
    if table is None or not _joined(table.route, layers):
        return (Span(me, 0, layers),)
    reachable = (table.addresses.keys() | {me}) - set(lost)
    route: list[Span[NodeId]] = []
    for span in table.route:
        node = span.device if span.device in reachable else _stand_in(table, span, me, reachable)
        first = route.pop().first if route and route[-1].device == node else span.first
        route.append(Span(node, first, span.stop))
    return tuple(route)


def _joined(spans: Sequence[Span[NodeId]], layers: int) -> bool:
    """Whether each begins where the one before ends, from layer 0 to the last."""
    borders = [0, *(span.stop for span in spans)]
    begins = all(span.first == border for span, border in zip(spans, borders, strict=False))
    return begins and borders[-1] == layers and borders == sorted(set(borders))


def _stand_in(table: RouteTable, lost: Span[NodeId], me: NodeId, reachable: Set[NodeId]) -> NodeId:
    """Another device that serves the very same span. Else this one, in step with
    the owners of the experts; or, if it reaches none of some, one that may reach them."""
    for span in table.spans:
        if span.device in reachable and span[1:] == lost[1:]:
            return span.device
    inside = (who for lot, who in table.owners.items() if lost.first <= lot.layer < lost.stop)
    if all(not reachable.isdisjoint(who) for who in inside):
        return me
    return min(reachable - {me}, default=me)


def dispensable(table: RouteTable | None, span: Span[NodeId], experts: int) -> bool:
    """Whether other devices serve all experts of a span's layers, of so many each."""
    if table is None:
        return False
    lots = (Lot(layer, expert) for layer in span.layers for expert in range(experts))
    return all(set(table.owners_of(lot)) - {span.device} for lot in lots)


class Kept:
    """The rows that entered a span, by the tokens' positions."""

    def __init__(self) -> None:
        self.length = 0
        self._room: Rows = np.zeros((0, 0), np.float32)

    def add(self, at: int, x: Rows) -> None:
        """What is not known yet of rows that follow `at` tokens, if there is no gap before."""
        length, known = at + len(x), self.length - at
        if not 0 <= known < len(x):
            return
        if length > len(self._room):
            room = np.empty((2 * length, x.shape[1]), np.float32)
            if self.length:
                room[: self.length] = self._room[: self.length]
            self._room = room
        self._room[self.length : length] = x[known:]
        self.length = length

    def get(self, at: int, count: int) -> Rows:
        assert at + count <= self.length
        return self._room[at : at + count]

    @property
    def bytes(self) -> int:
        return self._room.nbytes


@dataclass(slots=True)
class SpanCache:
    """What a device has cached of the tokens, for the layers that it runs in one go."""

    span: Span[NodeId]
    kv: Cache | None
    """Keys and values, if the layers run here; spans that were one may share them."""
    kept: Kept = field(default_factory=Kept)
    """What entered it; nothing where tokens enter."""
    number: int = field(default_factory=new_number)
    """Names its caches at a peer."""
    length: int = 0
    """Tokens that it has cached."""
    asked: bool = False
    """Its peer may have caches for it."""
    lost: bool = False
    """Its device does not have them any more."""
    spare: bool = False
    """Others can run its layers."""

    def serves(self, span: Span[NodeId], here: bool) -> bool:
        """Whether it is what a span needs, or more; `here`: it can be used in part."""
        inside = self.span.first <= span.first and span.stop <= self.span.stop
        return not self.lost and (
            self.span == span or (here and self.span.device == span.device and inside)
        )


class Session:
    """Where the keys and values of one request are. The decoder's thread."""

    def __init__(
        self,
        me: NodeId,
        peers: Releasing,
        new_cache: Callable[[range], Cache],
        line: int = OWN_LINE,
    ) -> None:
        """Without anything cached, on no route."""
        self._me, self._peers, self._new_cache = me, peers, new_cache
        self.line = line
        """Over which connection to each peer its calls go, which the caches there belong to."""
        self.tokens: Sequence[int] = ()
        """What the caches are of: the first `length` of these."""
        self.length = 0
        self.route: Route = ()
        self.caches: list[SpanCache] = []
        self.astray = True
        """Its route cannot be followed."""
        self.looked_at: RouteTable | None = None
        """The last table for which another route was looked for."""
        self.judged: RouteTable | None = None
        """The one that says which of its caches are spare."""

    def sync(self, tokens: Sequence[int], route: Route) -> None:
        """Bring the caches in line with these tokens, which may grow afterwards, along a route. The
        tokens from `length` on are to be run."""
        if tokens is not self.tokens:
            self._go_back(common(self.tokens, tokens))
            self.tokens = tokens
        if self.astray or route != self.route:
            before, self.caches = self.caches, self._along(route)
            self._free(before)
            self.route, self.astray, self.judged = route, False, None
        self.advance()

    def adopt(self, kv: Cache) -> None:
        """Go on from a cache of its only span."""
        self.tokens, self.length = list(kv.tokens), len(kv.tokens)
        self.caches = [SpanCache(self.route[0], kv, length=self.length)]

    def advance(self) -> None:
        """After spans have run."""
        self.length = min(cache.length for cache in self.caches)

    def stop(self) -> int | None:
        """Where the next pass has to end at the latest, for some span has cached the tokens up to
        there and is skipped; None: anywhere."""
        ahead = (cache.length for cache in self.caches if cache.length > self.length)
        return min(ahead, default=None)

    def lose(self, node: NodeId) -> None:
        """A device's connection is gone, and its caches with it."""
        self.astray = True
        for cache in self.caches:
            cache.lost |= cache.span.device == node

    def free(self) -> None:
        """Let everything go."""
        before, self.caches, self.astray = self.caches, [], True
        self._free(before)

    @property
    def bytes(self) -> int:
        own = {id(cache.kv): cache.kv for cache in self.caches if cache.kv is not None}
        return sum(kv.bytes for kv in own.values()) + sum(c.kept.bytes for c in self.caches)

    def _go_back(self, length: int) -> None:
        """As if no more than `length` tokens had been run."""
        for cache in self.caches:
            cache.length = min(cache.length, length)
            cache.kept.length = min(cache.kept.length, length)

    def _along(self, route: Route) -> list[SpanCache]:
        """What there is for each span. From the last to the first, for it matters how many tokens
        each may have cached so that the rows that the next one lacks are known, or come out when it
        runs the rest."""
        known = {cache.span.first: cache.kept for cache in self.caches if cache.span.first}
        caches: list[SpanCache] = []
        limit = len(self.tokens)
        for span in reversed(self._pieces(route)):
            here, kept = span.device == self._me, known.get(span.first, Kept())
            serving = (cache for cache in self.caches if cache.serves(span, here))
            old = max(serving, key=lambda cache: cache.length, default=None)
            if old is not None and (length := min(old.length, limit)):
                caches.append(SpanCache(span, old.kv, kept, old.number, length, old.asked))
            else:
                kv = self._new_cache(range(span.first, span.stop)) if here else None
                caches.append(SpanCache(span, kv, kept))
            limit = max(caches[-1].length, kept.length)
        return caches[::-1]

    def _pieces(self, route: Route) -> list[Span[NodeId]]:
        """Its spans, those here cut where spans of the present route begin and end: what is between
        them is kept or run again as a whole."""
        borders = {border for cache in self.caches for border in cache.span[1:]}
        found: list[Span[NodeId]] = []
        for span in route:
            inside = sorted(border for border in borders if span.first < border < span.stop)
            ends = span.first, *(inside if span.device == self._me else ()), span.stop
            found += [Span(span.device, *piece) for piece in itertools.pairwise(ends)]
        return found

    def _free(self, before: Sequence[SpanCache]) -> None:
        """Let go what the present caches do not go on with."""
        numbers, own = {cache.number for cache in self.caches}, {id(c.kv) for c in self.caches}
        for cache in before:
            if cache.kv is not None and id(cache.kv) not in own:
                cache.kv.free()
            if cache.asked and cache.number not in numbers:
                self._peers.free(cache.span.device, cache.number, self.line)


def common(one: Sequence[int], other: Sequence[int]) -> int:
    """How many tokens both begin with, but for the last of the other: its logits are wanted."""
    most = min(len(one), len(other) - 1)
    both = zip(one[:most], other[:most], strict=False)
    return next((at for at, (a, b) in enumerate(both) if a != b), max(0, most))


def best_beginning(cached: Sequence[Sequence[int]], prompt: Sequence[int]) -> int | None:
    """Which of some conversations has most of how a prompt begins; None where there is none, or
    where taking it would cost that conversation more than it gives."""
    shared = [common(tokens, prompt) for tokens in cached]
    best = max(range(len(shared)), key=shared.__getitem__, default=0)
    return best if shared and 0 < len(cached[best]) <= 2 * shared[best] else None


class Resting:
    """Sessions of answers that are over, for prompts that go on from there. The decoder's thread.

    The next turn of a conversation begins with all that was said before, which a slow device would
    read for minutes. Nothing relies on them: what peers have let go meanwhile is run again like
    what a device that fails takes with it.
    """

    def __init__(self) -> None:
        self._ended: list[tuple[Session, Collection[int], float]] = []
        """The latest last; with the layers that were held in fewer bits, and until when."""

    @property
    def sessions(self) -> list[Session]:
        return [session for session, _narrow, _until_s in self._ended]

    def keep(self, session: Session, narrow: Collection[int]) -> None:
        self._ended.append((session, narrow, time.monotonic() + RESTING_S))
        while len(self._ended) > RESTING_MAX:
            self._drop_first()

    def take(
        self, prompt: Sequence[int], narrow: Collection[int], lines: Collection[int]
    ) -> Session | None:
        """One that has cached how the prompt begins. `lines` are in use."""
        cached = [
            session.tokens if held == narrow and session.line not in lines else ()
            for session, held, _until_s in self._ended
        ]
        best = best_beginning(cached, prompt)
        return None if best is None else self._ended.pop(best)[0]

    def reroute(self, route: Route) -> None:
        """Devices that are on nobody's route any more may want to go."""
        for session in self.sessions:
            session.sync(session.tokens, route)

    def wait_s(self) -> float | None:
        """Until the next is over; None: there is none."""
        return max(0.0, self._ended[0][2] - time.monotonic()) if self._ended else None

    def expire(self) -> None:
        while self.wait_s() == 0:
            self._drop_first()

    def clear(self) -> None:
        while self._ended:
            self._drop_first()

    def _drop_first(self) -> None:
        self._ended.pop(0)[0].free()
