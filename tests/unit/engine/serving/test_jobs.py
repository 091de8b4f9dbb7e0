"""Requests that reach an engine while its swarm cannot hold the model."""

from msgspec.structs import replace

from coeld.engine.model.activity import Activity
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import JobRunner
from coeld.wire.ipc.commands import Generate
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import Admitted, Done, GenerationRequest, Relayed
from lab.engines.span_devices import LOTS, PROMPT, A, B, gathered, table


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
