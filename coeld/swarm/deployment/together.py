"""Which devices should compute a device's requests in step, by what they serve now. Pure.

Like routes, groups are nobody else's business, and stay as they are while little is gained.
"""

from collections.abc import Collection, Sequence

from coeld.common.facts import ModelDemand
from coeld.common.ids import NodeId
from coeld.common.records import Record
from coeld.common.routes import Group, Route, Span
from coeld.swarm.deployment.fleet import CONSIDERED_MAX, facts_among, offer, takes_as_long
from coeld.swarm.deployment.placing import Facts
from coeld.swarm.deployment.ways import Way, Ways, held_by


class OwnGroup:
    """Remembers the groups so far."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self._route: Route = ()
        self._groups: tuple[Group, ...] = ()
        """Of its spans: this device leads each, or calls its leader. Empty: none pays."""
        self._asked: object = None
        """What it was found for."""

    def find(
        self,
        demand: ModelDemand,
        records: Sequence[Record],
        suspects: Collection[NodeId],
        owners: Collection[NodeId],
        route: Route,
    ) -> tuple[Route, Group | None]:
        """A route along the leaders of groups, and the one that this device leads; or `route`, if
        that is about as quick."""
        me = next(record for record in records if record.origin == self.me)
        if not me.probed:
            return route, None
        needed = {self.me, *(span.device for span in route)}
        some = [r for r in records if r.origin in needed or (r.serving and r.model == demand.model)]
        some.sort(key=lambda r: (r.origin not in needed, r.origin not in owners, r.origin))
        del some[max(len(needed), CONSIDERED_MAX) :]
        able = {r.origin for r in some if can_help(r, me) and r.origin not in suspects}
        asked = demand, [(offer(r), r.serving) for r in some], able, owners, route
        if self._asked != asked:
            self._asked = asked
            self._route, self._groups = self._best(demand, some, able, owners, route)
        if not self._groups:
            return route, None
        own = next((g for g in self._groups if g.devices[0] == self.me and g.devices[1:]), None)
        return () if own and len(self._groups) == 1 else self._route, own

    def _best(
        self,
        demand: ModelDemand,
        records: Sequence[Record],
        able: set[NodeId],
        owners: Collection[NodeId],
        route: Route,
    ) -> tuple[Route, tuple[Group, ...]]:
        facts, served = facts_among(demand, records), {r.origin: r.serving for r in records}
        model, index = facts.model(), facts.index()
        ways = Ways(model, held_by(model, [served[node] for node in index]))
        owning = {index[node] for node in able if node in owners}
        groups = ways.groups({index[node] for node in able}, owning)
        plain, before = numbered(facts, self.me, route), self._before(ways, facts, able)
        way, nodes = ways.best(plain, groups, owning, before), [*index]
        seats = ([(nodes[device], model.works[device]) for device in each] for each in way.groups)
        named = tuple(Group(*zip(*each, strict=True)) for each in seats)
        return tuple(Span(nodes[device], *layers) for device, *layers in way.route), named

    def _before(self, ways: Ways, facts: Facts, able: set[NodeId]) -> Way | None:
        """The way so far, if it is still open."""
        known = self._groups and self._route[-1].stop == facts.demand.layers
        if not known or not all(able.issuperset(group.devices) for group in self._groups):
            return None
        way = numbered(facts, self.me, self._route, self._groups)
        return way if ways.is_open(way) else None


def can_help(record: Record, asker: Record) -> bool:
    """Whether a device can compute with an asker: over known links, and for as long requests."""
    willing = record.data_port > 0 and record.can_step and not record.sparing
    return record is asker or (willing and takes_as_long(record, asker))


def numbered(facts: Facts, asker: NodeId, route: Route, groups: Sequence[Group] = ()) -> Way:
    """What a route table says, as the price list names it."""
    index, spans = facts.index(), route or (Span(asker, 0, facts.demand.layers),)
    by_index = tuple(Span(index[node], first, stop) for node, first, stop in spans)
    return Way(index[asker], by_index, tuple(tuple(index[n] for n in g.devices) for g in groups))
