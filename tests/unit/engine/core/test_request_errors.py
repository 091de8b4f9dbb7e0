"""Whatever is raised for one request ends only that request."""

from concurrent.futures import Future
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.core.batch_inputs import take_batch
from coeld.engine.core.prompt_images import EncodedImage, PlacedImage, PromptImages
from coeld.engine.core.request import Request
from coeld.engine.model.activity import Activity
from coeld.engine.model.batch import ImageSpan
from coeld.engine.model.work_log import WORK_LOG
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import JobRunner
from coeld.errors import BadRequest, EngineGone, FatalRequest, InternalError, Overloaded
from coeld.wire.deaths import WorkItem, unpack_work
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
    ended = {"fatal_requests": frozenset({4}), "stopped_requests": frozenset({4, 5})}
    asked.follow(replace(table([asked]), suspected_requests={2: 9}, **ended))
    errors = [errors_of(asked.submit(3, trace_id=number)) for number in (1, 2, 3, 4, 5)]
    asked.finish()
    assert [sorted(each) for each in seen] == [[1, 3], [2], [1, 2, 3], [1, 2, 3]]
    assert errors == [[], [], [], [FatalRequest], [EngineGone]]
    assert not unpack_work(WORK_LOG.memory[:])


def test_the_work_log_shows_the_positions_that_a_replay_computes(device) -> None:
    asked, seen = device(A), []
    request = asked.until(asked.submit(trace_id=1), 3)
    request.close()
    request.open(7, [0], None)
    for count in 2, len(request.tokens) - 2:
        plan = SimpleNamespace(counts={request: count}, considered=[request], error=0.0)
        seen += unpack_work(take_batch(plan, [], request.tag).work)
    assert seen == [WorkItem(1, 7, 0, 2, True), WorkItem(1, 7, 2, len(request.tokens), True)]
