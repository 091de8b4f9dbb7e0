"""Connections and pipelines outlive a request, and a stale one blames nobody."""

import pytest

from coeld.wire.routes import ChosenPath
from lab.engines.span_devices import LOTS, ROUTES, A, B, C, routed

CHANGES = {
    "its connections were closed": lambda _asked, other: other.server._hang_up(5),
    "a better path here": lambda asked, _other: asked.peers.paths.update({B: ChosenPath(None, 1)}),
    "a new key there": lambda _asked, other: other.peers.paths.outdate(),
    "more experts there": lambda _asked, other: other.model.load(LOTS[:1]),
    "a minute has passed": lambda asked, _other: asked.scheduler.rest(0.0),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_a_pipeline_is_kept_until_something_changes(device, expected, route, change) -> None:
    asked, *others = routed([device(A), device(B), device(C, lots=LOTS[1:])], route)
    asked.answer(2)
    first = asked.scheduler.pipeline
    asked.scheduler.rest()
    assert (asked.answer(2), asked.scheduler.pipeline) == (expected[:2], first)
    change(asked, others[1])
    request = asked.ask(2)
    assert (request.listener.tokens, request.stalls.durations_s) == (expected[:2], [])
    assert asked.scheduler.pipeline is not first
    assert not any(each.failed or each.peers.health.findings() for each in (asked, *others))


@pytest.mark.parametrize("change", [*CHANGES][:2])
def test_a_stale_connection_is_replaced(device, change: str) -> None:
    asked, other = routed([device(A), device(B)])
    with asked.peers.borrowed(B) as first:
        pass
    with asked.peers.borrowed(B) as second:
        assert second is first
    CHANGES[change](asked, other)
    with asked.peers.borrowed(B) as third:
        asked.peers.confirm([third])
    asked.peers.expire(0.0)
    assert (first.sock.fileno(), third.sock.fileno()) == (-1, -1)
    assert not asked.peers.health.findings()
