"""The cheapest route of one asker through the spans that devices serve: a shortest path. Pure."""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from coeld.common.routes import Span
from coeld.swarm.deployment.cost import CostModel

GAIN_PERCENT: Final = 5
"""What a change from one route to another must gain."""
_AVOIDED: Final = 10**12
_NOT_HERE: Final = 10**15


def spans_of(places: Iterable[tuple[int, int]]) -> list[Span[int]]:
    """The longest spans of (layer, device) pairs; layers ascending."""
    found: list[Span[int]] = []
    for layer, device in places:
        if found and found[-1].device == device and found[-1].stop == layer:
            found[-1] = Span(device, found[-1].first, layer + 1)
        else:
            found.append(Span(device, layer, layer + 1))
    return found


def cheapest_route(
    model: CostModel,
    asker: int,
    here: Collection[int],
    served: Iterable[Span[int]],
    avoid: Collection[int] = (),
    before: Sequence[Span[int]] = (),
) -> list[Span[int]]:
    """An asker's route through spans that devices have `served` and layers that are `here` whole.

    A span is run from its first layer to its last, or several on end. Devices to `avoid` are taken
    where there is no other. A layer that is not here is run here, in step with its owners, where no
    span helps. `before` is the route so far: it is kept while it is possible and no other gains
    5 % or needs no call, because the KV caches of requests lie along it.
    """
    others = sorted({span for span in served if span.device != asker})
    spanned = {layer for span in others for layer in span.layers}
    layer_ns = [sum(model.whole(device, 1)) for device in range(len(model.devices))]

    def busy_ns(step: Span[int]) -> int:
        one = layer_ns[step.device]
        if step.device != asker:
            return len(step.layers) * one + (_AVOIDED if step.device in avoid else 0)
        return _NOT_HERE if step.first in spanned and step.first not in here else one

    steps = [*others, *(Span(asker, i, i + 1) for i in range(model.demand.layers))]
    priced = [(step, busy_ns(step)) for step in sorted(steps, key=lambda step: step.first)]
    places = {layer: span.device for span in before for layer in span.layers}
    same = [
        (step, busy)
        for step, busy in priced
        if all(places.get(layer) == step.device for layer in range(step.first, step.stop))
    ]
    cost, found = shortest(model, asker, priced) or (0, ())
    kept = shortest(model, asker, same)
    at_home = all(step.device == asker for step in found)
    if kept and not at_home and kept[0] * (100 - GAIN_PERCENT) <= cost * 100:
        return list(before)
    return spans_of((layer, s.device) for s in found for layer in s.layers)


def shortest(
    model: CostModel, asker: int, steps: Sequence[tuple[Span[int], int]]
) -> tuple[int, tuple[Span[int], ...]] | None:
    """The cheapest path from layer to layer along some of these steps, each with its price; None:
    they do not lead through all layers. Going over to another device costs reaching it."""
    ends: list[dict[int, tuple[int, tuple[Span[int], ...]]]]
    ends = [{} for _ in range(model.demand.layers + 1)]
    ends[0][asker] = (0, ())
    for step, busy in steps:
        hop = model.reach_ns(asker, step.device)
        ways = [
            (cost + busy + (hop if step.device != last else 0), (*path, step))
            for last, (cost, path) in ends[step.first].items()
        ]
        if ways:
            known = ends[step.stop].get(step.device)
            ends[step.stop][step.device] = min([*ways, known] if known else ways)
    return min(ends[-1].values(), default=None)
