"""The snapshot: what all records say, for the model that is open here; and what to bid then. Pure.

Nothing in a snapshot changes; when somebody says something new there is another one. What follows
from it is worked out once, when somebody asks, and is taken over from the snapshot before while
what it is made of is equal: most news change little. This is all that a node remembers of others.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from typing import Any, TypeVar

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, NodeId
from coeld.common.records import Claim, Progress, Record, Release
from coeld.swarm.deployment.auction import QUIET_S, Bid, Offer, Task, bids, bundle, leaders, owners
from coeld.swarm.deployment.fleet import facts_of, offer
from coeld.swarm.deployment.placing import Facts, fresh, is_whole, kept
from coeld.swarm.deployment.room import Room
from coeld.swarm.deployment.widths import rest_s
from coeld.swarm.update.lots import worth_moving

Value = TypeVar("Value")


def made_of(
    parts: Callable[[Any], object],
) -> Callable[[Callable[[Any], Value]], "cached_property[Value]"]:
    """A cached property of a snapshot whose value the next one takes over while `parts` are equal:
    it depends on nothing else."""

    def derived(make: Callable[[Any], Value]) -> "cached_property[Value]":
        def value_of(swarm: "Swarm") -> Value:
            made, known = parts(swarm), swarm.known.get(make)
            if known is None or known[0] != made:
                known = swarm.known[make] = made, make(swarm)
            value: Value = known[1]
            return value

        return cached_property(value_of)

    return derived


class Swarm:
    """All present devices as one of them, the first, knows them."""

    def __init__(
        self,
        demand: ModelDemand | None,
        present: tuple[Record, ...],
        suspects: Collection[NodeId],
        spans: bool,
        before: "Swarm | None" = None,
        copies: int = 1,
    ) -> None:
        self.me, self.present, self.suspects = present[0], present, suspects
        self.demand, self.spans, self.copies = demand, spans, copies
        self.known: dict[object, tuple[object, Any]] = before.known if before else {}
        """What was made of what, last."""

    @made_of(lambda swarm: (swarm.demand, swarm.present))
    def records(self) -> tuple[Record, ...]:
        """Of the devices that have the model open, this one included."""
        return tuple(r for r in self.present if self.demand and r.model == self.demand.model)

    @property
    def opening(self) -> bool:
        """Is a device opening the model, or on its way to it from an earlier version?"""
        if self.demand is None:
            return False
        if any(r.opening and r.versions.name == self.demand.name for r in self.present):
            return True
        here = Release(self.demand.version, self.demand.model)
        versions = (record.versions for record in self.present)
        return any(v.next == here and v.progress is Progress.READY for v in versions)

    @cached_property
    def others(self) -> list[Record]:
        return [record for record in self.records if record.origin != self.me.origin]

    @made_of(lambda swarm: [(record.origin, record.claims) for record in swarm.others])
    def rivals(self) -> Mapping[Task, Offer]:
        """The best claims of the others."""
        return leaders(self.others)

    @made_of(lambda swarm: (swarm.rivals, swarm.me.claims))
    def leading(self) -> Mapping[Task, Offer]:
        """The best claims."""
        return leaders([self.me], self.rivals)

    @made_of(lambda swarm: swarm.leading)
    def owners(self) -> Mapping[Lot, NodeId]:
        """Of each lot that somebody claims, the one who won it."""
        return owners(self.leading)

    @cached_property
    def won(self) -> dict[Lot, int]:
        """Lots won here, and which copy."""
        leading, me = self.leading, self.me.origin
        return {c.lot: c.copy for c in self.me.claims if leading[c.lot, c.copy][1] == me}

    @made_of(lambda swarm: ([(r.origin, r.serving) for r in swarm.records], swarm.owners))
    def served(self) -> Mapping[Lot, NodeId]:
        """Of those who serve a lot, the one who counts: the auction's winner, or the first."""
        served: dict[Lot, NodeId] = {}
        for record in sorted(self.records, key=lambda record: record.origin):
            for lot in record.serving:
                if self.owners.get(lot) == record.origin:
                    served[lot] = record.origin
                else:
                    served.setdefault(lot, record.origin)
        return served

    @made_of(lambda swarm: (swarm.demand, [*map(offer, swarm.records)]))
    def facts(self) -> Facts:
        """What a proposal depends on."""
        assert self.demand is not None
        return facts_of(self.demand, self.records, self.spans, self.copies)

    @made_of(lambda swarm: [(record.origin, record.serving) for record in swarm.others])
    def servers(self) -> Mapping[Lot, set[NodeId]]:
        """Who else serves each lot."""
        found: dict[Lot, set[NodeId]] = {}
        for record in self.others:
            for lot in record.serving:
                found.setdefault(lot, set()).add(record.origin)
        return found

    def taken_over(self, held: Iterable[Lot]) -> tuple[set[Lot], set[Lot]]:
        """Lots that another device serves beyond suspicion and will go on to serve; and, of those
        `held` here, lots lost to others all of whom serve them.

        What is only at devices that leave, or run out of battery, is as urgent as a hole. So is, of
        what is held here and lost, what is only at those who may let go of it as we may: they go on
        if they won it or come before us, for without an order two would let go at once.
        """
        me, leaving = self.me, self.me.sparing
        unsure = {*self.suspects, *(record.origin for record in self.records if record.sparing)}
        lost: dict[Lot, set[NodeId]] = {lot: set() for lot in held if lot not in self.won}
        for (lot, _copy), (_bid, node) in self.leading.items():
            if lot in lost:
                lost[lot].add(node)

        def stays(lot: Lot, node: NodeId) -> bool:
            return leaving or lot not in lost or node < me.origin or node in lost[lot]

        servers = self.servers
        there = {lot for lot in servers if any(stays(lot, n) for n in servers[lot] - unsure)}
        sure = {lot: servers.get(lot, set()).difference(self.suspects) for lot in lost}
        return there, {lot for lot, winners in lost.items() if winners and winners <= sure[lot]}

    @made_of(lambda swarm: (swarm.demand, swarm.records))
    def rooms(self) -> tuple[Room, Room]:
        """Memory here and elsewhere, with lots as they are stored, and in fewer bits."""
        assert self.demand is not None
        known = self.demand, self.me, self.records
        return Room(*known, narrow=False), Room(*known, narrow=True)

    @made_of(lambda swarm: (swarm.demand, swarm.records))
    def room_with_disks(self) -> Room:
        """The same where experts are offloaded."""
        assert self.demand is not None
        return Room(self.demand, self.me, self.records, False, self.facts.devices)


class Bidder:
    """Where this device would have everything, and its claims."""

    def __init__(self) -> None:
        self.facts: Facts | None = None
        """What it thinks about."""
        self.thought: Facts | None = None
        """The same once they have rested, and bids follow from them."""
        self.whole = True
        """Would it have every layer at one device?"""
        self.most = 0
        """Lots to claim at most."""
        self._facts_at = float("-inf")
        """Since when they are so: devices come and go together, and thinking takes long."""
        self._owners: Mapping[Lot, NodeId] = {}
        """Who should own every lot; without a placement, only those that are served."""
        self._bids: Mapping[Lot, Bid] = {}
        self._before: Mapping[Lot, NodeId] = {}
        """What was served when that became the aim."""
        self._served: Mapping[Lot, NodeId] | None = None
        """What was served when the aim was last looked at; None: find a new one."""

    @property
    def offloading(self) -> bool:
        return self.facts is not None and self.facts.offloading

    def room(self, swarm: Swarm) -> Room:
        if self.offloading:
            return swarm.room_with_disks
        return swarm.rooms[self.facts is not None and self.facts.narrow]

    def think(self, swarm: Swarm, now: float) -> float | None:
        """Returns when to go on, None when claims follow from it.

        While lots are where they were, or are won by whom they are wanted at, the aim stays: it is
        being carried out, and what is left of its gain may be less than a new aim would need.
        """
        if self.facts is None or _matters(swarm, self.facts):
            self.facts, self._facts_at, self.thought = swarm.facts, now, None
        if self.thought is None:
            first = self.offloading and not swarm.served  # other devices may be starting
            known = self.facts.narrow or first, swarm.opening, swarm.records
            at = self._facts_at + rest_s(*known, QUIET_S)
            if now < at:
                return at
            self.thought, self._served = self.facts, None
        served, model = swarm.served, self.facts.model()
        if self._served is not served:
            strays = served.items() - self._owners.items() - self._before.items()
            astray = any(swarm.owners.get(lot) != self._owners.get(lot) for lot, _ in strays)
            if self._served is None or astray:
                self._owners, self._before = _wanted(self.thought, served), served
                self._bids = bids(model, swarm.me.origin, self._owners, swarm.copies)
                self.whole = is_whole(self._owners)
            self._served = served
            self.most = self.room(swarm).most(model, self._owners)
        return None

    def claims(self, swarm: Swarm, barred: Collection[Lot]) -> tuple[Claim, ...]:
        """No replicas while something is held in fewer bits: a lot has one width."""
        room = self.room(swarm)
        narrow = room.narrow or any(record.narrow for record in swarm.records)
        copies = 1 if narrow or self.offloading or swarm.me.sparing else swarm.copies
        winning = bundle(swarm.me.origin, self._bids, swarm.rivals, copies, barred)
        return room.take(winning, self.most, self.whole)


def _matters(swarm: Swarm, before: Facts) -> bool:
    """Are the facts others than `before`? What is measured anew waits while lots are on their way,
    for those that are half read are read in vain if another gets them; devices and memory that come
    and go do not. Nor does the first measurement of the links while the model is incomplete, if it
    calls for tensor parallelism: a later change would move most weights again."""
    if swarm.facts == before:
        return False
    incomplete = len(swarm.served) < before.demand.layers * before.demand.experts
    if incomplete and swarm.facts.measured and not before.measured:
        best = fresh(swarm.facts)
        if best is not None and not is_whole(best.owners):
            return True
    underway = swarm.owners.items() - swarm.served.items()
    return not (underway and swarm.facts.measured_anew(before))


def _wanted(facts: Facts, served: Mapping[Lot, NodeId]) -> Mapping[Lot, NodeId]:
    """The best placement, or the present one if moving there does not pay. Devices read at the same
    time: a move lasts as long as the one that reads most. While the model does not fit, lots stay
    where they are: the missing device is often only restarting."""
    best = fresh(facts)
    present = kept(facts, served, best) if best else None
    if best is None or present is None:
        return best.owners if best else served
    if best.price_ns <= present.price_ns and served.items() <= best.owners.items():
        return best.owners  # nothing moves, and its stages are even, which prefill gains from
    read = Counter(node for lot, node in best.owners.items() if present.owners[lot] != node)
    moved_bytes = max(read.values(), default=0) * facts.demand.lot_bytes
    return (best if worth_moving(present.price_ns, best.price_ns, moved_bytes) else present).owners
