"""Which devices should compute a device's requests in step, by what they serve now. Pure.

Like routes, groups are nobody else's business, and stay as they are while little is gained.
"""

from collections.abc import Collection, Sequence

from coeld.deployment.fleet import CONSIDERED_MAX, facts_among, offer, takes_as_long
from coeld.deployment.placing import Facts
from coeld.deployment.ways import Way, Ways, can_step, held_by
from coeld.facts import ModelDemand
from coeld.ids import NodeId
from coeld.records import Record
from coeld.routes import Group, Route, Span


class OwnGroup:
    """Remembers the group so far."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self._group: Group | None = None
        """This device leads it, or calls its leader."""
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
        """A group to lead, a route to the leader of one, or `route` if that is about as quick."""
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
            self._asked, self._group = asked, self._best(demand, some, able, owners, route)
        if self._group is None:
            return route, None
        leader = self._group.devices[0]
        return ((), self._group) if leader == self.me else ((Span(leader, 0, demand.layers),), None)

    def _best(
        self,
        demand: ModelDemand,
        records: Sequence[Record],
        able: set[NodeId],
        owners: Collection[NodeId],
        route: Route,
    ) -> Group | None:
        facts, served = facts_among(demand, records), {r.origin: r.serving for r in records}
        model, index = facts.model(), facts.index()
        ways = Ways(model, held_by(model, [served[node] for node in index]))
        groups = ways.groups({index[n] for n in able}, {index[n] for n in able if n in owners})
        way = ways.best(numbered(facts, self.me, route), groups, self._before(ways, index, able))
        nodes = tuple(facts.devices[device].node for device in way.group)
        return Group(nodes, tuple(model.works[device] for device in way.group)) if nodes else None

    def _before(self, ways: Ways, index: dict[NodeId, int], able: set[NodeId]) -> Way | None:
        """The way so far, if it is still open."""
        if self._group is None or not able.issuperset(self._group.devices):
            return None
        members = tuple(index[node] for node in self._group.devices)
        way = ways.led(members[0], members)._replace(asker=index[self.me])
        return way if ways.suffice(members) and can_step(ways.model, members) else None


def can_help(record: Record, asker: Record) -> bool:
    """Whether a device can compute with an asker: over known links, and for as long requests."""
    willing = record.data_port > 0 and record.can_step and not record.sparing
    return record is asker or (willing and takes_as_long(record, asker))


def numbered(facts: Facts, asker: NodeId, route: Route, group: Sequence[NodeId] = ()) -> Way:
    """What a route table says, as the price list names it."""
    index, spans = facts.index(), route or (Span(asker, 0, facts.demand.layers),)
    by_index = tuple(Span(index[node], first, stop) for node, first, stop in spans)
    return Way(index[asker], by_index, tuple(index[node] for node in group))
