"""The ways that a request can take through what devices hold, and which is quickest. Pure.

There are four: along a route of spans, in step with a group that the asker leads, by one call to a
group that another device leads, or along a route whose spans are computed by *islands*: groups with
quick links inside and slow ones between. They are compared by a token and its part of a prompt.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import reduce
from itertools import permutations, zip_longest
from operator import and_, or_
from typing import Final, NamedTuple

from coeld.common.ids import Lot
from coeld.common.routes import Span
from coeld.common.shares import GROUP_MAX, SHARDS_MAX
from coeld.swarm.deployment.cost import Cost, CostModel, Held, added
from coeld.swarm.deployment.routing import shortest, spans_of

PROMPT_ROWS: Final = 1
"""Of prompts that are read for each token of an answer: earlier turns are not read again."""
STEP_GAIN_PERCENT: Final = 10
"""What working in step must gain over whole layers: it keeps all its devices busy."""
JOIN_GAIN_PERCENT: Final = 3
"""What another group must gain: with a new member conversations are read again."""
QUICK_US: Final = 2000
"""Longest round trip over which devices choose to work in step. Slower links are wireless as a
rule: they lose packets, all wait for each, and no price knows of that."""
NEAR: Final = 2
"""Times the time of a device's best link: over such links it has its neighbours."""
CIRCLES_MAX: Final = 3
"""Sets of neighbours in which groups are looked for."""

Members = tuple[int, ...]


class Way(NamedTuple):
    """Of the requests of one device."""

    asker: int
    route: tuple[Span[int], ...]
    groups: tuple[Members, ...] = ()
    """That compute the spans, each with the span's device first; empty: as few as can be."""

    @property
    def group(self) -> Members:
        """That computes all layers, if one does."""
        return self.groups[0] if len(self.groups) == 1 else ()


def held_by(model: CostModel, lots: Iterable[Iterable[Lot]]) -> Held:
    """Of the `lots` of each device, those that the model has."""
    layers, experts = model.demand.layers, model.demand.experts
    held = [[0] * experts for _ in range(layers)]
    for device, own in enumerate(lots):
        for layer, expert in own:
            if layer < layers and expert < experts:
                held[layer][expert] |= 1 << device
    return held


def candidates(
    model: CostModel, ranked: Sequence[int], suffice: Callable[[Members], bool]
) -> list[Members]:
    """Groups worth pricing: of a device's neighbours, or of all, the first in `ranked` that
    `suffice`, and up to as many more as attention can have shards."""

    def neighbours(device: int) -> Members:
        times = {d: sum(model.exchange((device, d))) for d in ranked if d != device}
        near = NEAR * min(times.values(), default=0)
        return tuple(d for d in ranked if times.get(d, 0) <= near)

    circles = dict.fromkeys([*map(neighbours, ranked[:GROUP_MAX]), tuple(ranked)])
    found: list[Members] = []
    for circle in [*filter(suffice, circles)][:CIRCLES_MAX]:
        firsts = (circle[:count] for count in range(2, min(len(circle), GROUP_MAX) + 1))
        found += [*filter(suffice, firsts)][:SHARDS_MAX]
    return [members for members in dict.fromkeys(found) if can_step(model, members)]


def can_step(model: CostModel, group: Members) -> bool:
    quick = (model.links[a][b].rtt_us <= QUICK_US for a, b in permutations(group, 2))
    return len(group) <= GROUP_MAX and all(quick)


def islands(model: CostModel, devices: Iterable[int]) -> list[Members]:
    """Of those that can work in step with each other; the quickest devices come first."""
    found: list[list[int]] = [[]]
    for device in sorted(devices, key=lambda device: (-model.works[device], device)):
        next(island for island in found if can_step(model, (*island, device))).append(device)
        found += [[]] if found[-1] else []
    return [tuple(island) for island in found[:-1]]


def gains(before_ns: int, after_ns: int, percent: int) -> bool:
    return after_ns * 100 < before_ns * (100 - percent)


class Ways:
    """Through what is held. Only a way whose lots all have a holder has a price."""

    def __init__(self, model: CostModel, held: Held) -> None:
        self.model, self.held = model, held
        self._kinds = [set(layer) for layer in held]
        self._whole = [reduce(and_, kinds) for kinds in self._kinds]
        self._all = set[int]().union(*self._kinds)
        anything = reduce(or_, self._all)
        self.holders = tuple(d for d in range(len(model.devices)) if anything >> d & 1)
        self._shared: dict[object, Cost] = {}

    # ---- which there are -------------------------------------------------------------------

    def led(self, asker: int, members: Iterable[int]) -> Way:
        """In step with these."""
        return Way(asker, (Span(asker, 0, len(self.held)),), (_led(asker, members),))

    def through(self, asker: int, members: Members) -> list[Way]:
        """In step with these; for who is none of them also by a call to the nearest."""
        if asker in members:
            return [self.led(asker, members)]
        called = self.led(self._nearest(asker, members), members)._replace(asker=asker)
        led = self.led(asker, members)
        return [called, led] if can_step(self.model, led.group) else [called]

    def across(self, asker: int, devices: Collection[int]) -> list[Way]:
        """From one island of these devices to the next, if that is another way than all others."""
        found = {self._nearest(asker, each): each for each in islands(self.model, devices)}
        if not 1 < len(found) < len(devices):
            return []
        layers = (Span(leader, at, at + 1) for at in range(len(self.held)) for leader in found)
        held = (span for span in layers if self.suffice(found[span.device], span.layers))
        priced = [(span, sum(self._computing(found[span.device], span, 1))) for span in held]
        _ns, steps = shortest(self.model, asker, priced) or (0, ())
        route = tuple(spans_of((step.first, step.device) for step in steps))
        groups = tuple(_led(span.device, found[span.device]) for span in route)
        return [Way(asker, route, groups)] if 1 < len(route) < sum(map(len, groups)) else []

    def _nearest(self, asker: int, members: Members) -> int:
        return min(members, key=lambda device: (self.model.reach_ns(asker, device), device))

    def is_open(self, way: Way) -> bool:
        """Whether its groups can compute their spans."""
        both = zip(way.groups, way.route, strict=True)
        return all(can_step(self.model, g) and self.suffice(g, span.layers) for g, span in both)

    def groups(self, able: Collection[int], owners: Collection[int] = ()) -> list[Members]:
        """Of `able` devices, those that hold the model together; the quickest group first. `owners`
        are asked before those who have only replicas."""
        ranked = [device for device in self.holders if device in able]
        ranked.sort(key=lambda device: (device not in owners, -self.model.works[device]))
        found = candidates(self.model, ranked, self.suffice)
        return sorted(found, key=lambda members: self.price_ns(self.led(members[0], members)))

    def suffice(self, members: Members, layers: range | None = None) -> bool:
        """Whether they hold these layers together; None: the model."""
        bits, kinds = _bits(members), [self._kinds[at] for at in layers] if layers else [self._all]
        return all(holders & bits for kind in kinds for holders in kind)

    def lacking(self, span: Span[int]) -> list[int]:
        """The layers that its device does not hold whole."""
        return [layer for layer in span.layers if not self._whole[layer] >> span.device & 1]

    def fewest(self, span: Span[int]) -> Members:
        """Its device, and few others that hold what that lacks."""
        group = [span.device]
        left = set[int]().union(*self._kinds[span.first : span.stop])
        while left := {holders for holders in left if holders and not holders >> group[-1] & 1}:
            group.append(max(self.holders, key=lambda d: sum(bits >> d & 1 for bits in left)))
        return tuple(group)

    def stepping(self, way: Way) -> list[tuple[Members, Sequence[int]]]:
        """Who computes which layers of each span in step."""
        return [self._stepping(group, span) for group, span in zip_longest(way.groups, way.route)]

    def _stepping(self, group: Members | None, span: Span[int]) -> tuple[Members, Sequence[int]]:
        if group and len(group) > 1:
            return group, span.layers
        return self.fewest(span), self.lacking(span)

    # ---- which is quickest -----------------------------------------------------------------

    def best(
        self,
        plain: Way,
        groups: Sequence[Members],
        owners: Collection[int] = (),
        before: Way | None = None,
    ) -> Way:
        """`plain`, which names no group, unless one of `groups` pays, or the islands of `owners`
        do. Only the first group can be called: its members choose it themselves. The way `before`
        stays while little is gained."""
        ways = self.through(plain.asker, groups[0]) if groups else []
        ways += [self.led(plain.asker, members) for members in groups[1:]]
        ways += self.across(plain.asker, owners)
        if not ways:
            return plain
        found = min(filter(self.is_open, ways), key=self.price_ns)
        price_ns, torn = self.price_ns(found), any(map(self.lacking, plain.route))
        if before and not gains(self.price_ns(before), price_ns, JOIN_GAIN_PERCENT):
            found = before
        if torn and len(plain.route) == 1:  # in step anyway
            return found
        pays = gains(self.price_ns(plain), price_ns, 0 if torn else STEP_GAIN_PERCENT)
        return found if pays else plain

    # ---- what they cost --------------------------------------------------------------------

    def price_ns(self, way: Way) -> int:
        """A token and its part of a prompt."""
        chunk_ns = sum(map(sum, self.stages(way, self.model.chunk_rows)))
        return sum(self.token(way)) + chunk_ns * PROMPT_ROWS // self.model.chunk_rows

    def token(self, way: Way) -> Cost:
        return added([*self.stages(way, 1), self.model.head(way.asker, self.sharing(way))])

    def sharing(self, way: Way) -> list[int]:
        """Who computes the head; empty: the asker alone."""
        last = way.groups[-1] if way.groups and way.route[-1].device == way.asker else ()
        return [device for device in last if len(last) > 1 and device in self.holders]

    def prompt_ns(self, way: Way, rows: int) -> int:
        """Devices along a route are busy with different chunks (coeld.engine.distributed.pipeline):
        the first takes the whole route, each further one as long as the device that has most to
        do."""

        def busy_ns(rows: int) -> list[int]:
            found = [0] * len(self.model.devices)
            for span, cost in zip(way.route, self.stages(way, rows), strict=True):
                found[span.device] += sum(cost)
            return found

        full, rest = divmod(rows, self.model.chunk_rows)
        first, *further = [busy_ns(self.model.chunk_rows)] * full + (
            [busy_ns(rest)] if rest else []
        )
        return sum(first) + sum(map(max, further))

    def stages(self, way: Way, rows: int) -> list[Cost]:
        """Of a pass, span by span."""
        return [
            self._computing(group, span, rows)._replace(
                calls=self.model.reach_ns(way.asker, span.device, rows)
            )
            for group, span in zip_longest(way.groups, way.route)
        ]

    def _computing(self, named: Members | None, span: Span[int], rows: int) -> Cost:
        group, torn = self._stepping(named, span)
        cost = self.model.whole(span.device, len(span.layers) - len(torn), rows)
        return added([cost, self._in_step(group, torn, rows)]) if torn else cost

    def _in_step(self, group: Members, layers: Sequence[int], rows: int) -> Cost:
        key = tuple(layers), _bits(group) & _bits(self.holders), rows
        if key not in self._shared:
            self._shared[key] = self.model.shared(self.held, *key)
        return self.model.in_step(group, len(layers), self._shared[key], rows)


def _led(leader: int, members: Iterable[int]) -> Members:
    return leader, *sorted({*members} - {leader})


def _bits(devices: Iterable[int]) -> int:
    return sum(1 << device for device in devices)
