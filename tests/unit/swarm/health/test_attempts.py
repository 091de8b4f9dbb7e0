"""Whether a request that meets a failure is tried again, waits or is refused."""

import pytest

from coeld.errors import (
    CoeldError,
    EngineGone,
    EngineHung,
    FatalRequest,
    ModelError,
    NanOnOneDevice,
    NotCovered,
    Overloaded,
    PeerGone,
    Starting,
)
from coeld.swarm.events import NanConfirmed, SubmissionFailed
from coeld.swarm.health.attempts import (
    GOSSIP_S,
    REQUEUE_S,
    RESTARTING_S_MAX,
    RESTARTS_MAX,
    Attempts,
    Decision,
    Exhausted,
    Failed,
    Refuse,
    Retry,
    Situation,
    WaitUntil,
)
from coeld.swarm.health.quarantine import Quarantine, content_id
from coeld.wire.deaths import DEATHS_MAX, REMEMBER_S, STOPPED, FailedSubmission, WorkItem
from coeld.wire.health import WAIT_S_MAX, RelapseRecord
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import GenerationRequest
from tests.harness.lone_node import DEMAND, ME, PEER, THIRD

TRACE, UNLIMITED = 1, 20
ASK = GenerationRequest(prompt="Hello")
SUBMISSION = SubmissionFailed(TRACE, content_id(DEMAND.model, ASK))


def device(node: str, data_port: int = 1, **relapses) -> DeviceRecord:
    return DeviceRecord(node, 1, 1, data_port=data_port, relapse_record=RelapseRecord(**relapses))


def on(node: str, error: CoeldError) -> Failed:
    error.nodes = (node,)
    return Failed(node, error)


def passing(trace_id: int, attempt: int, position: int = 0) -> WorkItem:
    return WorkItem(trace_id, attempt, position, position + 1, in_pass=True)


SOUND = device(ME), device(PEER)
RESTARTING = device(ME, 0, untested=True), device(PEER)
FATAL = device(ME, deaths=((passing(TRACE, 1),),)), device(PEER, deaths=((passing(TRACE, 2),),))


class Request:
    """Its situation stays as it is, apart from the changes that a step names."""

    def __init__(self, quarantine: Quarantine | None = None, **changes) -> None:
        self.at = Situation(0.0, SOUND, lambda node: node[0], DEMAND, True, True)
        self.attempts = Attempts(TRACE, ASK, quarantine or Quarantine(), 0.0)
        self.first = self.step(**changes)

    def step(self, outcome: Failed | Exhausted | None = None, **changes) -> Decision:
        self.at = self.at._replace(**changes)
        return self.attempts.step(outcome, self.at)

    def finish(self, outcome: Failed | Exhausted | None = None, **changes) -> Decision:
        """Let all waits run out."""
        decision = self.step(outcome, **changes)
        while isinstance(decision, WaitUntil):
            assert decision.at > self.at.now
            decision = self.step(now=decision.at)
        return decision

    def lose_engine(self, **changes) -> Decision:
        assert self.finish(on(ME, EngineGone("it died"))) == Retry()
        assert not self.attempts.may_try(ME)
        return self.step(Exhausted(), **changes)


def test_a_closed_model_is_awaited_only_while_an_engine_restarts() -> None:
    closed = Starting("the engine is starting")
    assert Request().first == Retry()
    assert Request(model=closed).first == Refuse(closed)
    request = Request(model=closed, records=RESTARTING)
    assert request.first == WaitUntil(WAIT_S_MAX)
    assert request.step(model=DEMAND) == Retry()
    assert Request(model=closed, records=RESTARTING).finish() == Refuse(closed)


@pytest.mark.parametrize(
    "hopeless",
    [
        {"can_recover": False},
        {"is_stopping": True},
        {"records": (device(ME, untested=True, cause="wrong"),)},
    ],
)
def test_no_request_waits_for_an_engine_that_will_not_come(hopeless: dict) -> None:
    closed = Starting("the engine cannot start")
    assert Request(model=closed, records=RESTARTING).step(**hopeless) == Refuse(closed)


def test_after_two_failed_coordinators_the_entry_answers_until_there_is_a_token() -> None:
    attempts = (request := Request()).attempts
    assert request.step(Failed(PEER, PeerGone("gone"))) == Retry()
    assert (attempts.may_forward, attempts.may_try(PEER)) == (True, False)
    assert request.step(Failed(THIRD, Overloaded("busy"))) == Retry()
    assert (attempts.may_forward, attempts.may_try(ME)) == (False, True)
    assert attempts.progressed() == []
    assert (attempts.may_forward, attempts.may_try(PEER)) == (True, True)


def test_deaths_do_not_end_forwarding_but_missing_experts_do() -> None:
    request = Request()
    for node in PEER, THIRD:
        assert request.finish(on(node, EngineGone("it died"))) == Retry()
    assert request.attempts.may_forward
    request.step(Failed(PEER, NotCovered("some experts have no owner")))
    assert not request.attempts.may_forward


def test_a_hung_engine_of_the_entry_is_tried_again() -> None:
    request = Request()
    assert request.step(Failed(ME, EngineHung("no progress"))) == Retry()
    assert request.attempts.may_try(ME)


@pytest.mark.parametrize("error", [Overloaded("busy"), ModelError("bad"), NotCovered("no owner")])
def test_an_error_of_the_entry_is_final_unless_a_restart_may_cure_it(error: CoeldError) -> None:
    assert Request().step(Failed(ME, error)) == Refuse(error)
    decision = Request(records=RESTARTING).step(Failed(ME, error))
    assert decision == (Retry() if isinstance(error, NotCovered) else Refuse(error))


def test_a_death_is_judged_as_soon_as_gossip_shows_it() -> None:
    request = Request()
    assert request.step(on(PEER, EngineGone("it died"))) == WaitUntil(GOSSIP_S)
    assert request.step(records=(device(ME), device(PEER, 0))) == Retry()


def test_a_request_that_had_not_begun_lets_running_answers_go_first() -> None:
    request = Request()
    assert request.step(Failed(PEER, PeerGone("gone"), was_queued=True)) == WaitUntil(REQUEUE_S)
    assert request.step(now=REQUEUE_S) == Retry()


def test_a_request_awaits_a_restart_on_its_own_evidence() -> None:
    """No record shows the death."""
    request = Request()
    assert request.lose_engine(now=10.0) == WaitUntil(10.0 + GOSSIP_S)
    assert request.finish() == Retry()
    assert request.attempts.may_try(ME)


def test_a_request_awaits_a_restart_that_only_gossip_shows() -> None:
    for records, is_retried in (RESTARTING, True), (SOUND, False):
        request = Request(records=RESTARTING)
        request.step(Failed(ME, error := NotCovered("no owner")))
        decision = request.finish(Exhausted(), records=records)
        assert decision == (Retry() if is_retried else Refuse(error))


@pytest.mark.parametrize("has_tokens", [False, True])
def test_after_a_restart_running_answers_go_before_prompts(has_tokens: bool) -> None:
    request = Request(records=RESTARTING, is_served=False)
    if has_tokens:
        request.attempts.progressed()
    request.lose_engine()
    assert request.step(now=GOSSIP_S) == WaitUntil(GOSSIP_S + WAIT_S_MAX)
    decision = request.step(now=5.0, is_served=True)
    assert decision == (Retry() if has_tokens else WaitUntil(5.0 + REQUEUE_S))


def test_the_wait_for_a_restart_ends() -> None:
    request = Request(records=RESTARTING, is_served=False)
    request.lose_engine()
    assert str(request.finish().error) == "it died"
    assert request.at.now == GOSSIP_S + WAIT_S_MAX
    request = Request(records=RESTARTING, is_served=False)
    request.attempts.progressed()
    request.lose_engine()
    assert request.step(is_stopping=True) == Retry()


def test_a_fatal_request_is_refused_and_remembered() -> None:
    request = Request(quarantine := Quarantine())
    assert request.step(Failed(PEER, FatalRequest())) == WaitUntil(GOSSIP_S)
    assert isinstance(request.step(records=FATAL).error, FatalRequest)
    assert isinstance(Request(quarantine, now=REMEMBER_S - 1).first.error, FatalRequest)
    assert Request(quarantine, now=REMEMBER_S).first == Retry()


def test_either_gossip_or_the_coordinator_can_call_a_request_fatal() -> None:
    for error, records in (PeerGone("gone"), FATAL), (FatalRequest(), SOUND):
        decision = Request().finish(Failed(PEER, error), records=records)
        assert isinstance(decision.error, FatalRequest)


def test_a_request_that_keeps_meeting_deaths_is_stopped_and_reported() -> None:
    kills = tuple((passing(TRACE, attempt),) for attempt in range(3))
    decision = Request().step(Failed(PEER, PeerGone("gone")), records=[device(ME, kills=kills)])
    assert (str(decision.error), decision.events) == (STOPPED, (SUBMISSION,))


@pytest.mark.parametrize("refuses", [False, True])
def test_every_entry_refuses_a_request_that_has_failed_twice(refuses: bool) -> None:
    failed = FailedSubmission(7, SUBMISSION.content_id, refuses)
    decision = Request(records=(device(ME), device(PEER, failed_submissions=(failed,)))).first
    assert isinstance(decision, Refuse if refuses else Retry)


def test_a_client_that_gives_up_during_a_restart_counts_as_a_failed_submission() -> None:
    request, records = Request(), [device(ME, kills=((passing(TRACE, 1),),))]
    assert request.attempts.abandoned(records) == ()
    request.lose_engine()
    assert request.attempts.abandoned(records) == (SUBMISSION,)
    assert request.attempts.abandoned([device(ME, kills=((passing(2, 1),),))]) == ()
    request.attempts.progressed()
    assert request.attempts.abandoned(records) == ()


def test_nan_counts_against_one_device_but_on_two_against_the_model() -> None:
    request = Request()
    assert request.step(on(ME, NanOnOneDevice("NaN"))) == Retry()
    assert request.attempts.progressed() == [ME]
    request.step(on(ME, NanOnOneDevice("NaN")))
    decision = request.step(on(PEER, NanOnOneDevice("NaN")))
    assert str(decision.error).startswith("m is broken: it has computed NaN or infinity on a and b")
    assert decision.events == (NanConfirmed(),)


def restarts_allowed(death_of, step_s: float = 0.0) -> int:
    request, deaths = Request(), ()
    for number in range(UNLIMITED):
        deaths = tuple(filter(None, (*deaths, death_of(number))))[-DEATHS_MAX:]
        decision = request.lose_engine(now=number * step_s, records=[device(ME, kills=deaths)])
        if isinstance(decision, Refuse):
            return number
    return UNLIMITED


CAUSES = {
    "unknown": (lambda _n: (), RESTARTS_MAX),
    "its own passes": (lambda n: (passing(TRACE, n, n),), RESTARTS_MAX),
    "a shared batch": (lambda n: (passing(TRACE, n, n), passing(100 + n, n)), RESTARTS_MAX),
    "passes of others": (lambda n: (passing(100 + n, n),), UNLIMITED),
    "grammars": (lambda n: (passing(TRACE, n, n), WorkItem(100 + n, n, 0, 1, False)), UNLIMITED),
    "stopped ones": (lambda n: (passing(TRACE, n, n), passing(100 + n // 3, n)), UNLIMITED),
}


@pytest.mark.parametrize(("death_of", "allowed"), CAUSES.values(), ids=CAUSES)
def test_only_deaths_without_another_cause_use_up_restarts(death_of, allowed: int) -> None:
    assert restarts_allowed(death_of) == allowed


def test_a_stream_of_bad_requests_does_not_hold_another_for_ever() -> None:
    assert restarts_allowed(CAUSES["passes of others"][0], RESTARTING_S_MAX / 10) == 10
