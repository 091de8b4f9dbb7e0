"""Requests that reach an engine while it lacks a device, or compiles another's grammar."""

import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coeld.engine.model.activity import Activity
from coeld.engine.serving import grammar_memory
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.generation import REPLAYED_TOKENS_MAX
from coeld.engine.serving.jobs import JobRunner
from coeld.engine.serving.steps import PREPARING, SMALL_REQUEST_BYTES
from coeld.engine.serving.text import validation
from coeld.engine.serving.text.tokenizer import Context
from coeld.wire.ipc.commands import EmbedTexts, Generate, TokenizeText
from coeld.wire.ipc.events import ChunksDone
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import (
    Admitted,
    Done,
    GenerationRequest,
    OutputFormat,
    PromptProgress,
    Relayed,
)
from lab.engines.span_devices import LOTS, PROMPT, A, B, gathered, table
from lab.waiting import WAIT_S
from tests.harness.job_engine import Engine
from tests.harness.large_constraints import SHAPES, many_references

LETTERS = OutputFormat(kind="regex", value="a{1000}")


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


def test_only_a_request_whose_prefill_has_not_begun_is_withdrawn(engine) -> None:
    scheduler, names = engine.model.scheduler, ["running", "given a place", "waiting", "staying"]
    scheduler.active_max = 2
    for trace_id, name in enumerate(names):
        engine.start(
            name, relayed=Relayed(context_tokens=512, image_pixels_max=0, trace_id=trace_id)
        )
        if not trace_id:
            scheduler.turn()
    for trace_id in range(3):
        engine.jobs.withdraw(trace_id)
    assert [each.id for each in scheduler.waiting] == ["staying"]
    ends = [engine.end_of(name) for name in names]
    assert [*map(type, ends)] == [Done, Failure, Failure, Done]
    assert ends[1].type == ends[2].type == "Withdrawn"
    assert {*engine.having(PromptProgress)} == {"running", "staying"}


def schema(value: dict) -> OutputFormat:
    return OutputFormat(kind="json_schema", value=value)


@pytest.fixture
def engine(device) -> Engine:
    return Engine(device(A).model)


@pytest.fixture
def slow(engine, monkeypatch) -> Iterator[SimpleNamespace]:
    """Keeps the request "slow" compiling until `may_go_on` is set."""
    slow = SimpleNamespace(compiled=0, may_go_on=threading.Event())
    has_begun = threading.Event()

    def compile_slowly(_source: str) -> str:
        slow.compiled += 1
        has_begun.set()
        slow.may_go_on.wait(WAIT_S)
        return "a problem, whose place is searched next"

    monkeypatch.setattr(validation, "validate_grammar", compile_slowly)
    monkeypatch.setattr(validation, "CACHED_CHARS_MAX", 0)
    engine.start("slow", schema(many_references(50)))
    assert has_begun.wait(WAIT_S)
    yield slow
    engine.jobs.cancel("slow")
    slow.may_go_on.set()


def test_a_chat_does_not_wait_for_a_schema_and_that_stops_with_its_client(engine, slow) -> None:
    engine.start("chat")
    assert isinstance(engine.end_of("chat"), Done)
    engine.start("next", LETTERS)
    engine.jobs.cancel("slow")
    slow.may_go_on.set()
    assert isinstance(engine.end_of("next"), Done)
    assert (slow.compiled, engine.payloads("slow")) == (1, [])


def test_interrupted_answers_and_then_small_requests_are_prepared_first(engine, slow) -> None:
    large = {"template": {"unused": "a" * SMALL_REQUEST_BYTES}}
    engine.start("large", **large)
    engine.submit(TokenizeText(0, "text", "a " * SMALL_REQUEST_BYTES, special=False))
    engine.start("cancelled", LETTERS)
    engine.start("small", LETTERS)
    engine.start("interrupted", inherited=(5,), **large)
    assert [each for each in engine.sent if hasattr(each, "id")] == []
    for name in "cancelled", "slow":
        engine.jobs.cancel(name)
    slow.may_go_on.set()
    assert isinstance(engine.end_of("text"), ChunksDone)
    assert isinstance(engine.end_of("large"), Done)
    assert engine.having(Admitted) == ["interrupted", "small", "large"]


def test_closing_a_model_ends_the_requests_that_wait_for_their_turn(engine, slow) -> None:
    engine.start("waiting", LETTERS)
    engine.jobs.fail_all()
    assert [engine.end_of(name).type for name in ("slow", "waiting")] == ["NoModel"] * 2
    assert not PREPARING._tasks


def test_a_large_grammar_waits_until_another_has_ended_and_a_small_one_does_not(
    engine, monkeypatch
):
    monkeypatch.setattr(grammar_memory, "GRAMMARS_BYTES_MAX", grammar_memory.SMALL_GRAMMAR_BYTES)
    large = OutputFormat(kind="grammar", value=SHAPES["alternatives"][1](8000))
    for name, form in ("first", large), ("second", large), ("third", large), ("small", LETTERS):
        engine.start(name, form)
        while name not in engine.having(Admitted):
            engine.step()
    assert [each.id for each in engine.model.scheduler.active] == ["first", "small"]
    engine.jobs.cancel("first")
    assert isinstance(engine.end_of("third"), Done)
    assert engine.having(Done) == ["small", "second", "third"]
    assert engine.having(Admitted) == ["first", "second", "third", "small"]


@pytest.mark.parametrize("form", [None, LETTERS])
@pytest.mark.parametrize("left", [0, 2])
def test_a_long_interrupted_answer_is_replayed_beside_the_scheduler(engine, form, left) -> None:
    tokens = (*engine.model.text.tokens("a"),) * (REPLAYED_TOKENS_MAX + 1)
    engine.start("long", form, tokens, max_tokens=len(tokens) + left, repetition_guard=False)
    assert (engine.model.scheduler.active, engine.having(Done)) == ([], [])
    assert engine.end_of("long").completion_tokens == len(tokens) + left


@pytest.mark.parametrize(("lengths", "param"), [((5,), "input"), ((4, 5), "input[1]")])
def test_a_text_beyond_the_limit_of_its_request_is_refused_by_name(engine, lengths, param) -> None:
    engine.model.context = Context(512, "", "")
    engine.submit(EmbedTexts(0, "texts", [PROMPT[:n] for n in lengths], tokens_max=4))
    failure = engine.end_of("texts")
    assert (failure.type, failure.param) == ("ContextTooLong", param)
