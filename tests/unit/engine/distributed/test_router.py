"""The route of a request: every layer once, at the device that the table names or here."""

from itertools import pairwise
from random import Random

import pytest

from coeld.common.ids import ModelHash, NodeId
from coeld.common.routes import RouteTable, Span
from coeld.engine.distributed.pipeline import route_of

ME, B, C, GONE = (NodeId(letter * 16) for letter in "abcd")


def table(*planned: Span, spans: tuple[Span, ...] = ()) -> RouteTable:
    addresses = dict.fromkeys((ME, B, C), ("127.0.0.1", 1))
    return RouteTable(ModelHash("m"), 1, {}, addresses, route=planned, spans=spans)


@pytest.mark.parametrize("seed", range(50))
def test_each_layer_runs_where_the_table_says_unless_that_device_cannot_be_asked(seed: int) -> None:
    rng = Random(seed)
    layers = rng.randint(1, 30)
    stops = sorted({*rng.sample(range(1, layers + 1), rng.randint(0, min(5, layers))), layers})
    planned = [
        Span(rng.choice((ME, B, C, GONE)), first, stop)
        for first, stop in zip([0, *stops], stops, strict=False)
    ]
    lost = {node for node in (B, C) if rng.random() < 0.3}
    obvious = [
        span.device if span.device in ({ME, B, C} - lost) else ME
        for span in planned
        for _ in span.layers
    ]
    route = route_of(table(*planned), ME, layers, lost)
    assert [span.device for span in route for _ in span.layers] == obvious, f"seed={seed}"
    assert route[0].first == 0
    for one, other in pairwise(route):
        assert one.stop == other.first, f"seed={seed}"
        assert one.device != other.device, f"seed={seed}"


@pytest.mark.parametrize(
    "planned",
    [
        (),
        (Span(B, 0, 3),),
        (Span(B, 1, 6),),
        (Span(B, 0, 3), Span(C, 4, 6)),
        (Span(B, 0, 4), Span(C, 3, 6)),
        (Span(B, 0, 0), Span(C, 0, 6)),
        (Span(B, 0, 6), Span(C, 6, 6)),
        (Span(B, 0, 7),),
    ],
)
def test_a_table_whose_planned_do_not_join_means_that_all_layers_run_here(planned) -> None:
    assert route_of(table(*planned), ME, 6, ()) == (Span(ME, 0, 6),)


def test_where_a_leg_cannot_be_asked_another_that_serves_the_same_span_is() -> None:
    planned = Span(ME, 0, 2), Span(B, 2, 4), Span(ME, 4, 6)
    for spans, node in (
        ((Span(B, 2, 4), Span(C, 2, 4)), C),
        ((Span(B, 2, 4), Span(C, 2, 5)), ME),
        ((Span(B, 2, 4), Span(GONE, 2, 4)), ME),
    ):
        route = route_of(table(*planned, spans=spans), ME, 6, {B})
        assert [span.device for span in route for _ in span.layers][2:4] == [node] * 2
        assert route_of(table(*planned, spans=spans), ME, 6, ()) == planned


def test_without_a_table_all_layers_run_here() -> None:
    assert route_of(None, ME, 6, ()) == (Span(ME, 0, 6),)
