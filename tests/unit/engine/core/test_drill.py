"""A drill leaves a healthy device out in mid-answer, blames nobody, and gives way to other work."""

import pytest

from coeld.errors import BadRequest, EngineGone
from coeld.wire.requests import Drill
from lab.engines.span_devices import CHAIN, HIGH, LOW, A, B, C, Device, gathered, routed

AFTER_TOKENS = 6
DRILL = Drill(B, AFTER_TOKENS)


@pytest.fixture
def swarm(device, route) -> list[Device]:
    return routed([device(A), device(B), device(C)], route)


def blames_nobody(*devices: Device) -> bool:
    return not any(each.failed or each.peers.health.findings() for each in devices)


def error_of(device: Device, request) -> Exception:
    """Run all requests to their end, and return the error of this one."""
    errors = []
    request.listener.failed = lambda _request, error: errors.append(error)
    device.finish()
    (error,) = errors
    return error


def test_the_answer_goes_on_without_the_device_and_the_next_one_with_it(swarm, expected) -> None:
    first, second, _ = swarm
    request = first.until(first.submit(drill=DRILL), AFTER_TOKENS)
    passes = second.model.runner.passes
    first.finish()
    assert request.listener.tokens == expected
    assert second.model.runner.passes == passes > 0
    assert len(request.stalls.durations_s) == 1
    assert first.answer() == expected
    assert second.model.runner.passes > passes
    assert blames_nobody(*swarm)


@pytest.mark.parametrize("generated", [0, 2, AFTER_TOKENS + 2])
def test_another_request_ends_it_and_takes_the_usual_route(swarm, expected, generated) -> None:
    first, usual = swarm[0], swarm[0].scheduler.router.route()
    drill = first.until(first.submit(drill=DRILL), generated)
    other = first.submit()
    assert error_of(first, drill).code == "BUSY"
    assert (other.listener.tokens, other.route) == (expected, usual.stages)
    assert not other.stalls.durations_s


def test_a_running_answer_keeps_its_pipeline_when_a_drill_is_refused(swarm, expected) -> None:
    first = swarm[0]
    other = first.until(first.submit(), 3)
    pipeline = first.scheduler.pipeline
    assert error_of(first, first.submit(drill=DRILL)).code == "BUSY"
    assert other.listener.tokens == expected
    assert first.scheduler.pipeline is pipeline


@pytest.mark.parametrize("busy", [0, 2], ids=["coordinator", "peer"])
def test_it_gives_way_to_the_other_work_of_any_of_its_devices(swarm, busy) -> None:
    first = swarm[0]
    first.model.local.activity.mark("the drill's reply", True)
    request = first.until(first.submit(drill=DRILL), AFTER_TOKENS + 1)
    swarm[busy].model.local.activity.mark("another model's answer", True)
    assert error_of(first, request).code == "BUSY"
    assert blames_nobody(*swarm)


def test_without_a_standby_it_ends_at_once(device, expected) -> None:
    first, second = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    error = error_of(first, first.submit(drill=DRILL))
    assert (type(error), error.code) == (BadRequest, "NO_STANDBY")
    assert first.answer() == expected
    assert blames_nobody(first, second)


def test_a_standby_that_has_not_loaded_its_share_is_not_waited_for(device) -> None:
    first, second, third = routed([device(A), device(B), device(C)], CHAIN)
    first.model.experts.drop([lot for lot in first.model.experts.lots if lot.layer == 1])
    assert error_of(first, first.submit(drill=DRILL)).code == "NOT_READY"
    assert blames_nobody(first, second, third)


def test_a_coordinator_that_is_left_out_hands_the_answer_back(device, expected) -> None:
    first, _ = routed([device(A), device(B)])
    request = first.submit(drill=Drill(A, AFTER_TOKENS))
    error = error_of(first, request)
    assert (type(error), error.nodes) == (EngineGone, None), "nodes would make it a death"
    assert request.listener.tokens == expected[:AFTER_TOKENS]
    assert first.answer() == expected
