"""This device's part in spans: which layers to serve so, and which way its requests take. Pure.

Prices are those of the market (coeld.swarm.deployment.cost) on the facts of the devices concerned.
Unlike a proposal this is nobody else's business: others read in the record what is served, and
routes are never told. So they may follow a suspicion, and stay as they are while little is gained.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, NodeId
from coeld.common.records import Record
from coeld.common.routes import Group, Route, RouteTable, Span
from coeld.swarm.deployment.fleet import (
    CONSIDERED_MAX,
    facts_among,
    offer,
    takes_as_long,
)
from coeld.swarm.deployment.placing import Facts, whole_layers
from coeld.swarm.deployment.routing import cheapest_route
from coeld.swarm.deployment.together import OwnGroup, can_help, numbered
from coeld.swarm.deployment.ways import Way, Ways, held_by


class OwnSpans:
    """Remembers the route so far."""

    def __init__(self, me: NodeId, together: bool = True) -> None:
        """`together`: requests may be computed in step with others."""
        self.me = me
        self._group = OwnGroup(me) if together else None
        self._route: Route = ()
        self._asked: object = None
        """What it was found for."""

    def wanted(self, facts: Facts, records: Sequence[Record]) -> frozenset[int]:
        """Layers to serve as spans: those that are here whole. None while another device's requests
        may be longer than the context here: they could not end on that route."""
        me = next(record for record in records if record.origin == self.me)
        if not facts.spans or not all(takes_as_long(me, record) for record in records):
            return frozenset()
        return frozenset(whole_layers(facts.demand, me.serving))

    def borders(self, winners: Mapping[Lot, NodeId]) -> frozenset[int]:
        """Where the auction's owner changes: no span crosses it, so that others who hold what is on
        one side of it need not have it run again."""
        owned = _owners_by_layer(winners)
        return frozenset(layer for layer in owned if owned[layer] != owned.get(layer - 1))

    def way(
        self,
        demand: ModelDemand,
        records: Sequence[Record],
        suspects: Collection[NodeId],
        owners: Collection[NodeId],
        here: Collection[int],
        spans: Sequence[Span[NodeId]],
    ) -> tuple[Route, Group | None]:
        """Where this device's requests go: `route`, unless there is a group that is quicker.
        `owners` have won lots."""
        route = self.route(demand, records, suspects, here, [*spans, *_of_older(demand, records)])
        if self._group is None:
            return route, None
        return self._group.find(demand, records, suspects, owners, route)

    def route(
        self,
        demand: ModelDemand,
        records: Sequence[Record],
        suspects: Collection[NodeId],
        here: Collection[int],
        spans: Sequence[Span[NodeId]],
    ) -> Route:
        """The cheapest route through all layers; empty: all here.

        Layers that are not whole `here`, to stay, and that somebody serves as a span must be asked
        there.
        """
        nodes = {span.device for span in spans} - {self.me}
        if not nodes:
            self._route, self._asked = (), None
            return ()
        ranked = sorted(records, key=lambda r: (-r.kernel_mb_per_s, r.origin))
        me = next(record for record in records if record.origin == self.me)
        some = [me, *[record for record in ranked if record.origin in nodes][:CONSIDERED_MAX]]
        asked = demand, [*map(offer, some)], here, suspects, spans
        if self._asked != asked:
            self._asked = asked
            self._route = self._cheapest(facts_among(demand, some), here, suspects, spans)
        return self._route if any(span.device != self.me for span in self._route) else ()

    def _cheapest(
        self,
        facts: Facts,
        here: Collection[int],
        suspects: Collection[NodeId],
        spans: Sequence[Span[NodeId]],
    ) -> Route:
        index = facts.index()
        served = [Span(index[s.device], s.first, s.stop) for s in spans if s.device in index]
        before = [Span(index.get(s.device, -1), s.first, s.stop) for s in self._route]
        avoid = {index[node] for node in suspects if node in index}
        route = cheapest_route(facts.model(), index[self.me], here, served, avoid, before)
        return tuple(Span(facts.devices[span.device].node, *span[1:]) for span in route)


def _of_older(demand: ModelDemand, records: Iterable[Record]) -> list[Span[NodeId]]:
    """Whole layers of devices that join no groups: they run them, announced or not."""
    older = (r for r in records if not r.joins_groups and r.model == demand.model)
    whole = ((r.origin, at) for r in older for at in whole_layers(demand, r.serving))
    return [Span(node, at, at + 1) for node, at in whole if at < demand.layers]


def predicted_token_us(
    demand: ModelDemand, table: RouteTable, me: NodeId, records: Iterable[Record]
) -> int | None:
    """Microseconds per decoded token of one request at `me` in its group or along its present
    route; None: a lot has no owner, or the route leads to a device that cannot be called."""
    served: dict[NodeId, list[Lot]] = {me: []}
    for lot, nodes in table.owners.items():
        for node in nodes:
            served.setdefault(node, []).append(lot)
    some = {r.origin: r for r in records if r.origin == me or (r.data_port and r.origin in served)}
    members = table.group.devices if table.group else ()
    if not some.keys() >= {me, *members, *(span.device for span in table.route)}:
        return None
    facts = facts_among(demand, some.values())
    index, model = facts.index(), facts.model()
    ways = Ways(model, held_by(model, [served[node] for node in index]))
    way = numbered(facts, me, table.route, [table.group] if table.group and not table.route else ())
    if not ways.suffice(way.group or ways.holders):
        return None
    if len(table.route) == 1 and not members:  # who is called for all layers chooses a group
        leader = some[table.route[0].device]
        groups = ways.groups([index[node] for node in some if can_help(some[node], leader)])
        way = ways.best(Way(index[leader.origin], way.route), groups)._replace(asker=way.asker)
    elif members or any(map(ways.lacking, way.route)):
        way = next((w for w in ways.across(way.asker, ways.holders) if w.route == way.route), way)
    return sum(ways.token(way)) // 1000


def _owners_by_layer(winners: Mapping[Lot, NodeId]) -> dict[int, set[NodeId]]:
    owned: dict[int, set[NodeId]] = {}
    for lot, node in winners.items():
        owned.setdefault(lot.layer, set()).add(node)
    return owned
