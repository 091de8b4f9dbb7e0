"""The ways that a request can take through what devices hold, and which is quickest. Pure.

There are three: along a route of spans, in step with a group that the asker leads, or by one call
to a group that another device leads. They are compared by a token and its part of a prompt.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import reduce
from itertools import permutations
from operator import and_, or_
from typing import Final, NamedTuple

from coeld.deployment.cost import CHUNK_ROWS, Cost, CostModel, Held, added
from coeld.ids import Lot
from coeld.routes import Span
from coeld.shares import GROUP_MAX, SHARDS_MAX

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
    group: Members = ()
    """That computes the route's only span, its device first; empty: as few as can be."""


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
        group = asker, *sorted({*members} - {asker})
        return Way(asker, (Span(asker, 0, len(self.held)),), group)

    def through(self, asker: int, members: Members) -> list[Way]:
        """In step with these; for who is none of them also by a call to the nearest."""
        if asker in members:
            return [self.led(asker, members)]
        nearest = min(members, key=lambda device: (self.model.reach_ns(asker, device), device))
        called = self.led(nearest, members)._replace(asker=asker)
        led = self.led(asker, members)
        return [called, led] if can_step(self.model, led.group) else [called]

    def groups(self, able: Collection[int], owners: Collection[int] = ()) -> list[Members]:
        """Of `able` devices, those that hold the model together; the quickest group first. `owners`
        are asked before those who have only replicas."""
        ranked = [device for device in self.holders if device in able]
        ranked.sort(key=lambda device: (device not in owners, -self.model.works[device]))
        found = candidates(self.model, ranked, self.suffice)
        return sorted(found, key=lambda members: self.price_ns(self.led(members[0], members)))

    def suffice(self, members: Members) -> bool:
        """Whether they hold the model together."""
        bits = _bits(members)
        return all(holders & bits for holders in self._all)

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

    def stepping(self, way: Way, span: Span[int]) -> tuple[Members, Sequence[int]]:
        """Who computes which layers of a span in step."""
        return (way.group, span.layers) if way.group else (self.fewest(span), self.lacking(span))

    # ---- which is quickest -----------------------------------------------------------------

    def best(self, plain: Way, groups: Sequence[Members], before: Way | None = None) -> Way:
        """`plain`, which names no group, unless one of `groups` pays. Only the first can be called:
        its members choose it themselves. The group `before` stays while little is gained."""
        if not groups:
            return plain
        ways = self.through(plain.asker, groups[0])
        ways += [self.led(plain.asker, members) for members in groups[1:]]
        found = min((way for way in ways if can_step(self.model, way.group)), key=self.price_ns)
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
        chunk_ns = sum(map(sum, self.stages(way, CHUNK_ROWS)))
        return sum(self.token(way)) + chunk_ns * PROMPT_ROWS // CHUNK_ROWS

    def token(self, way: Way) -> Cost:
        return added([*self.stages(way, 1), self.model.head(way.asker, self.sharing(way))])

    def sharing(self, way: Way) -> list[int]:
        """Who computes the head; empty: the asker alone."""
        leads = way.route[0].device == way.asker
        return [device for device in way.group if leads and device in self.holders]

    def prompt_ns(self, way: Way, rows: int) -> int:
        """Devices along a route are busy with different chunks (coeld.datapath.passes): the first
        takes the whole route, each further one as long as the device that has most to do."""

        def busy_ns(rows: int) -> list[int]:
            found = [0] * len(self.model.devices)
            for span, cost in zip(way.route, self.stages(way, rows), strict=True):
                found[span.device] += sum(cost)
            return found

        full, rest = divmod(rows, CHUNK_ROWS)
        first, *further = [busy_ns(CHUNK_ROWS)] * full + ([busy_ns(rest)] if rest else [])
        return sum(first) + sum(map(max, further))

    def stages(self, way: Way, rows: int) -> list[Cost]:
        """Of a pass, span by span."""
        return [self._stage(way, span, rows) for span in way.route]

    def _stage(self, way: Way, span: Span[int], rows: int) -> Cost:
        group, torn = self.stepping(way, span)
        cost = self.model.whole(span.device, len(span.layers) - len(torn), rows)
        if torn:
            cost = added([cost, self._in_step(group, torn, rows)])
        return cost._replace(calls=self.model.reach_ns(way.asker, span.device, rows))

    def _in_step(self, group: Members, layers: Sequence[int], rows: int) -> Cost:
        key = tuple(layers), _bits(group) & _bits(self.holders), rows
        if key not in self._shared:
            self._shared[key] = self.model.shared(self.held, *key)
        return self.model.in_step(group, len(layers), self._shared[key], rows)


def _bits(devices: Iterable[int]) -> int:
    return sum(1 << device for device in devices)
