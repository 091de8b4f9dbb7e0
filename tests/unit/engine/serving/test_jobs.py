"""Requests that reach an engine while its swarm cannot hold the model."""

import pytest
from msgspec.structs import replace

from coeld.engine.model.activity import Activity
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import JobRunner
from coeld.wire.fair_queue import Ticket
from coeld.wire.ipc.commands import Generate
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import Done, GenerationRequest, Relayed
from lab.engines.span_devices import LOTS, PROMPT, A, B, gathered, table


@pytest.mark.parametrize(("has_begun", "outcome"), [(False, Failure), (True, Done)])
def test_only_an_answer_that_has_begun_waits_for_a_device(device, has_begun, outcome) -> None:
    asked, returning, sent = device(A, lots=LOTS[1:]), device(B), []
    asked.follow(replace(table([asked]), missing_bytes=70))
    asked.model.board.wait = lambda *_: gathered([asked, returning])
    jobs = JobRunner(sent.append, lambda call: call(), 0, Activity())
    jobs.model, jobs.turns = asked.model, TurnTracker(asked.model.text, Recall(None, 0), False)

    limits, ticket = Relayed(context_tokens=256, image_pixels_max=0), Ticket(has_begun=has_begun)
    ask = GenerationRequest(prompt=tuple(PROMPT), max_tokens=4, relayed=limits, ticket=ticket)
    jobs.submit(Generate(0, "r", ask))
    asked.finish()

    assert isinstance(sent[-1].payload, outcome)
