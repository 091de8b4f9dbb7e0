"""Whatever is raised for one request ends only that request."""

from concurrent.futures import Future

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.core.prompt_images import EncodedImage, PlacedImage, PromptImages
from coeld.engine.core.request import Request
from coeld.engine.model.activity import Activity
from coeld.engine.model.batch import ImageSpan
from coeld.engine.model.work_log import WORK_LOG
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import JobRunner
from coeld.errors import BadRequest, FatalRequest, InternalError, Overloaded
from coeld.wire.deaths import WorkItem, fatal_requests, suspected_requests, unpack_work
from coeld.wire.ipc.commands import Generate
from coeld.wire.requests import GenerationRequest, Message
from lab.engines.span_devices import A, B, gathered, table
from lab.waiting import until


class Panic(BaseException):
    """This is how a Rust library's panic arrives."""


def raising(error: BaseException):
    def call(*_arguments, **_options):
        raise error

    return call


def errors_of(request: Request) -> list[type]:
    found = []
    request.listener.failed = lambda _request, error: found.append(type(error))
    return found


@pytest.mark.parametrize(
    ("place", "raised", "shown"),
    [
        ("sampler.choose", BadRequest("no way on"), BadRequest),
        ("sampler.choose", Panic(), InternalError),
        ("listener.token", MemoryError(), Overloaded),
        ("listener.done", KeyError(), InternalError),
    ],
)
def test_neighbours_keep_their_text_and_pages_are_freed(device, expected, place, raised, shown):
    devices = gathered([device(A), device(B)])
    before, failing, after = (devices[0].submit(tokens) for tokens in (20, 8, 20))
    errors, (part, method) = errors_of(failing), place.split(".")
    devices[0].until(failing, 3)
    setattr(getattr(failing, part), method, raising(raised))
    devices[0].finish()
    assert (errors, before.listener.tokens, after.listener.tokens) == ([shown], expected, expected)
    until(lambda: not any(each.model.kv.pinned_bytes() for each in devices))


def test_a_draft_that_raises_ends_its_request(device, expected, monkeypatch) -> None:
    asked = device(A)
    asked.scheduler.speculate, errors = True, errors_of(asked.submit())
    with monkeypatch.context() as patch:
        patch.setattr(Request, "draft", raising(ValueError()))
        asked.finish()
    assert (errors, asked.model.kv.pinned_bytes(), asked.answer()) == ([InternalError], 0, expected)


@pytest.mark.parametrize("has_rows", [False, True], ids=["encoder raises", "wrong shape"])
def test_a_bad_image_ends_its_request(device, expected, has_rows: bool) -> None:
    asked, encoded = device(A), Future()
    if has_rows:
        encoded.set_result(EncodedImage(np.zeros((3, 3), np.float32)))
    else:
        encoded.set_exception(ValueError())
    neighbour = asked.until(asked.submit(), 3)
    images = PromptImages([PlacedImage(ImageSpan(2, 2, 2), b"")], lambda *_: [encoded])
    errors = errors_of(asked.submit(images=images))
    asked.finish()
    assert (errors, neighbour.listener.tokens) == ([InternalError], expected)
    assert not asked.model.kv.pinned_bytes()


def test_a_template_that_raises_ends_its_request(device, monkeypatch) -> None:
    model, sent = device(A).model, []
    jobs = JobRunner(sent.append, lambda call: call(), 0, Activity())
    jobs.model, jobs.turns = model, TurnTracker(model.text, Recall(None, 0), False)
    monkeypatch.setattr("jinja2.Template.new_context", raising(Panic()))
    jobs.prepare()
    jobs.submit(Generate(0, "r", GenerationRequest(messages=(Message(role="user", content="x"),))))
    assert sent[-1].payload.type == "InternalError"


def test_the_work_log_shows_each_batch_and_a_suspect_runs_alone(device) -> None:
    asked, seen = device(A), []
    embed = asked.model.runner.embed

    def watched(tokens):
        seen.append([item.trace_id for item in unpack_work(WORK_LOG.memory[:])])
        return embed(tokens)

    asked.model.runner.embed = watched
    asked.follow(replace(table([asked]), suspected_requests={2: 9}, fatal_requests=frozenset({4})))
    errors = [errors_of(asked.submit(3, trace_id=number)) for number in (1, 2, 3, 4)]
    asked.finish()
    assert [sorted(each) for each in seen] == [[1, 3], [2], [1, 2, 3], [1, 2, 3]]
    assert (errors, unpack_work(WORK_LOG.memory[:])) == ([[], [], [], [FatalRequest]], ())


def test_a_replay_is_no_second_attempt_at_tokens_that_were_passed(device) -> None:
    asked = device(A)
    request = asked.until(asked.submit(trace_id=1), 3)
    early = request.work(len(request.tokens), in_pass=True)
    for generated, repeats in (3, True), (4, False):
        asked.until(request, generated)
        assert request.work(4, in_pass=True)._replace(attempt=0).repeats(early) == repeats


def death(attempt: int, position: int, *trace_ids: int, in_pass: bool = True):
    return tuple(WorkItem(each, attempt, position, position + 1, in_pass) for each in trace_ids)


@pytest.mark.parametrize(
    ("by_device", "fatal", "suspected"),
    [
        ([[death(1, 5, 7)], [death(2, 5, 7)]], {7: True}, {}),
        ([[death(1, 5, 7), death(2, 5, 7)]], {7: False}, {}),
        ([[death(1, 5, 7, in_pass=False), death(2, 5, 7, in_pass=False)]], {7: True}, {}),
        ([[death(1, 5, 7)], [death(1, 5, 7)]], {}, {}),
        ([[death(1, 5, 7)], [death(2, 6, 7)]], {}, {}),
        ([[death(1, 5, 7, 8)], [death(2, 5, 7, 8)]], {}, {7: 6, 8: 6}),
        ([[death(1, 5, 7, 8)], [death(2, 5, 8)]], {8: True}, {7: 6, 8: 6}),
    ],
    ids=["two devices", "one device", "its grammar", "at once", "progress", "batched", "isolated"],
)
def test_which_deaths_make_a_request_fatal(by_device, fatal, suspected) -> None:
    assert (fatal_requests(by_device), suspected_requests(by_device)) == (fatal, suspected)
