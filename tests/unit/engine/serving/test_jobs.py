"""Requests that reach an engine while it lacks a device, or compiles another's grammar."""

import threading
from queue import SimpleQueue

import pytest
from msgspec.structs import replace

from coeld.engine.model.activity import Activity
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import SMALL_REQUEST_BYTES, JobRunner
from coeld.engine.serving.text import validation
from coeld.wire.ipc.commands import Generate
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import Admitted, Done, GenerationRequest, OutputFormat, Relayed
from lab.engines.span_devices import LOTS, PROMPT, A, B, gathered, table
from lab.waiting import WAIT_S
from tests.harness.large_constraints import SHAPES, many_references


def test_only_a_request_that_was_admitted_waits_for_a_device(device) -> None:
    asked, returning, sent = device(A, lots=LOTS[1:]), device(B), []
    asked.model.board.wait = lambda *_: gathered([asked, returning])
    jobs = JobRunner(sent.append, lambda call: call(), 0, Activity())
    jobs.model, jobs.turns = asked.model, TurnTracker(asked.model.text, Recall(None, 0), False)

    def outcome(prompt_crc: int | None = None) -> type:
        relayed = Relayed(context_tokens=256, image_pixels_max=0, prompt_crc=prompt_crc)
        ask = GenerationRequest(prompt=tuple(PROMPT), max_tokens=4, relayed=relayed)
        jobs.submit(Generate(0, f"r{len(sent)}", ask))
        asked.finish()
        return type(sent[-1].payload)

    gathered([asked, returning])
    assert outcome() is Done
    (admitted,) = (each.payload for each in sent if isinstance(each.payload, Admitted))
    asked.follow(replace(table([asked]), missing_bytes=70))
    assert (outcome(), outcome(admitted.prompt_crc)) == (Failure, Done)


class Engine:
    """Runs jobs on the test's thread, as the scheduler's thread would."""

    def __init__(self, asked) -> None:
        self.asked, self.sent, self._calls = asked, [], SimpleQueue()
        self.jobs = JobRunner(self.sent.append, self._calls.put, 0, Activity())
        self.jobs.model = asked.model
        self.jobs.turns = TurnTracker(asked.model.text, Recall(None, 0), False)

    def start(self, name: str, form: OutputFormat | None = None, **fields) -> None:
        relayed = Relayed(context_tokens=256, image_pixels_max=0)
        ask = GenerationRequest(prompt=tuple(PROMPT), max_tokens=4, form=form, relayed=relayed)
        self.jobs.submit(Generate(0, name, replace(ask, **fields)))
        self.step()

    def step(self) -> None:
        self._calls.get(timeout=WAIT_S)()
        self.asked.finish()

    def payloads(self, name: str) -> list:
        return [each.payload for each in self.sent if getattr(each, "id", None) == name]


def test_answers_go_on_while_a_schema_compiles_and_it_stops_with_its_client(device, monkeypatch):
    engine, compiled = Engine(device(A)), []
    has_begun, may_go_on = threading.Event(), threading.Event()

    def slow(source: str) -> str:
        compiled.append(source)
        has_begun.set()
        may_go_on.wait(WAIT_S)
        return "a problem, whose place is searched next"

    monkeypatch.setattr(validation, "validate_grammar", slow)
    monkeypatch.setattr(validation, "CACHED_CHARS_MAX", 0)
    engine.start("schema", OutputFormat(kind="json_schema", value=many_references(50)))
    assert has_begun.wait(WAIT_S)
    engine.start("chat")
    assert isinstance(engine.payloads("chat")[-1], Done)
    engine.jobs.cancel("schema")
    may_go_on.set()
    engine.step()
    assert (len(compiled), engine.payloads("schema")) == (1, [])


def test_a_large_request_is_prepared_beside_the_scheduler(device) -> None:
    engine = Engine(device(A))
    engine.start("large", template={"unused": "a" * SMALL_REQUEST_BYTES})
    assert engine.payloads("large") == []
    engine.step()
    assert isinstance(engine.payloads("large")[-1], Done)


@pytest.mark.parametrize("shape", ["chain", "Lark chain"])
def test_the_engine_refuses_what_an_older_entry_has_not_checked(device, shape: str) -> None:
    engine, (kind, build, *_) = Engine(device(A)), SHAPES[shape]
    engine.start("deep", OutputFormat(kind=kind, value=build(3000)))
    engine.step()
    (failure,) = engine.payloads("deep")
    assert "exceeds the limit" in str(failure.to_error())
