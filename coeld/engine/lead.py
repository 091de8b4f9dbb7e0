"""A group that this device leads: devices that compute each layer together, in step.

The leader asks what the others hold, tells all of all, and begins each pass by saying which tokens
come next. From then on nobody asks anybody (coeld.engine.member): all have the same rows before
each layer and choose the same experts, and the leader gets the logits of one device, to the bit.

A device that is late or gone ends the pass, and the group, for all. Who it was shows when the next
one is formed, which takes a few round trips: no weights move, and caches stay.
"""

import contextlib
import random
import time
from collections.abc import Callable, Iterator, Mapping

import numpy as np

from coeld.datapath import frames
from coeld.datapath.partners import Partners, Seen
from coeld.datapath.ports import Pass, Rows, Waiter
from coeld.engine.experts import ExpertSet
from coeld.engine.graphs import Table
from coeld.engine.kvcache import KVCache
from coeld.engine.member import Member
from coeld.engine.trunk import Trunk
from coeld.errors import CacheLost, FrameError, PeerError, PeerRefused
from coeld.ids import NodeId
from coeld.peers.calls import Address
from coeld.peers.client import PeerPool
from coeld.peers.groups import (
    MEET_S,
    Answer,
    Attach,
    Detach,
    Enquiry,
    Order,
    Partner,
    Plan,
    Seat,
    Then,
    answers,
    as_bytes,
    meet,
)
from coeld.routes import Group


class Lead:
    """One thread. Whatever raises PeerError has told `partners` of the device that it was due to,
    if that is known; unless it is CacheLost, the group is to be closed."""

    def __init__(
        self, group: Group, experts: ExpertSet, pool: PeerPool, partners: Partners
    ) -> None:
        self.group, self._experts, self._pool, self._partners = group, experts, pool, partners
        self._others: list[Partner] = []
        """Over which orders go."""
        self._links: dict[int, Partner] = {}
        """The kernels' own."""
        self._attached: set[int] = set()
        self.culprit: NodeId | None = None
        """Whom a pass that failed was waiting for, who may have been waiting for another."""

    def form(self, trunk: Trunk, addresses: Mapping[NodeId, Address], within_s: float) -> None:
        """Who has not answered `within_s` has failed."""
        for node in self.group.devices[1:]:
            with self._due_to(node):
                self._others.append(self._pool.partner(node, addresses[node]))
        told = self._ask(lambda _place: Enquiry(), within_s)
        held = as_bytes(self._experts.held.bits), *(answer.held for answer in told)
        places = ("", 0), *(other.address for other in self._others)
        seats = tuple(map(Seat, *self.group, places, held))
        if not any(seat.bits for seat in seats):
            raise PeerRefused("no device of the group holds anything")
        plan = Plan(random.getrandbits(62), 0, seats)
        self._tell(lambda place: Plan(plan.number, place, seats))
        self._links = meet(plan, self._pool.partner)
        self._answers(MEET_S + within_s)
        wires = {place: link.wire for place, link in self._links.items()}
        self.member = Member(trunk, self._experts, plan, wires)

    def attach(self, cache: KVCache, within_s: float) -> None:
        """Have all devices go on with a cache, or begin an empty one."""
        before, number, layers = cache.number, random.getrandbits(62), cache.layers
        order = Attach(before, number, layers.start, layers.stop, cache.length, cache.capacity)
        cache.number, cache.devices = number, frozenset(self.group.devices)
        cache.on_free = lambda: self.detach(number, "free")
        self._attached.add(number)
        if not all(answer.cached for answer in self._ask(lambda _place: order, within_s)):
            raise CacheLost("a device of the group has let the conversation go")

    def has(self, number: int) -> bool:
        return number in self._attached

    def detach(self, number: int, then: Then) -> None:
        """If it has that cache."""
        for other in self._others if number in self._attached else ():
            with contextlib.suppress(PeerError):  # the next pass will show it
                other.order(Detach(number, then))
        self._attached.discard(number)

    def run(self, asked: Pass, waiter: Waiter, patience_s: float) -> Rows:
        """See Trunk.run."""
        assert isinstance(asked.cache, KVCache)
        error = float(np.float32(waiter.quality.error())) if len(asked.x) > 1 else 0.0
        at = asked.cache.number, asked.cache.length
        step = frames.Step(*at, asked.logits, patience_s, error)
        frame = frames.pack_step(step, asked.tokens, asked.x)
        with self._counting(asked, waiter):
            for other in self._others:
                other.send(frame, patience_s)
            try:
                out = self.member.run(asked, patience_s, error)
            except PeerError as exc:
                self.culprit = self.group.devices[self.member.group.culprit]
                if isinstance(exc, FrameError):
                    self._blame(self.culprit, exc)
                raise
        pruning, fusion = self.member.told.pruning, self.member.told.fusion
        waiter.quality.count_sums(error, 2 * len(asked.layers) * len(asked.x))
        waiter.quality.count_thinned(pruning.count, pruning.made, fusion.count, fusion.made)
        return out

    def close(self) -> None:
        """End it, for all devices; they keep its caches for a while."""
        self._attached.clear()
        for partner in (*self._others, *self._links.values()):
            partner.close()

    @contextlib.contextmanager
    def _counting(self, asked: Pass, waiter: Waiter) -> Iterator[None]:
        """Where the time and the bytes of a pass go."""
        group, split = self.member.group, waiter.split
        before, passes, started_s = self._done(), self.member.trunk.passes, time.monotonic()
        group.sent_bytes = group.received_bytes = group.values = 0
        yield
        took_s, done = time.monotonic() - started_s, self._done() - before
        busy_s = (done[1] / 1e6).clip(0, took_s).tolist()
        split.trunk_s += busy_s[0]
        split.away(took_s - busy_s[0], max(busy_s) - busy_s[0])
        split.cuts += len(asked.layers)
        split.sent_bytes += group.sent_bytes
        split.received_bytes += group.received_bytes
        waiter.quality.count_bytes(group.sent_bytes + group.received_bytes, group.values)
        for link in self._links.values():
            self._pool.used(link, took_s, large=len(asked.x) > 1)
        if len(asked.x) == 1:
            lone = self.member.trunk.passes == passes + 1  # else it waited for other requests
            suffices = lone and self._experts.held.whole.issuperset(asked.layers)
            self._partners.decoded(self.group, Seen(int(took_s * 1e6), *done.tolist()), suffices)

    def _done(self) -> Table:
        return np.array([(each.weights, each.busy_us) for each in self.member.members]).T

    def _ask(self, order: Callable[[int], Order], within_s: float) -> list[Answer]:
        self._tell(order)
        return self._answers(within_s)

    def _tell(self, order: Callable[[int], Order]) -> None:
        for place, other in enumerate(self._others, 1):
            with self._due_to(other.node):
                other.order(order(place))

    def _answers(self, within_s: float) -> list[Answer]:
        return answers(self._others, within_s, self._blame)

    def _blame(self, node: NodeId, error: PeerError) -> None:
        self._pool.failed(node)
        self._partners.failed(node, error)

    @contextlib.contextmanager
    def _due_to(self, node: NodeId) -> Iterator[None]:
        try:
            yield
        except PeerError as exc:
            self._blame(node, exc)
            raise
