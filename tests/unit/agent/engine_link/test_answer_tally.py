"""What the swarm learns from an answer, through the client that carries it."""

import asyncio

import pytest
from msgspec.structs import replace

from coeld.agent.engine_link.answer_tally import AnswerTally
from coeld.agent.engine_link.model_client import ModelClient
from coeld.engine.core.request_stats import RequestStats
from coeld.swarm.events import AnswersRunning
from coeld.wire.ipc.events import RequestOutput
from coeld.wire.requests import Admitted, Done, GenerationRequest, PromptProgress
from lab.simulation.fleets import granite


def done(tokens=21, stalls=()):
    return Done(
        finish_reason="stop", prompt_tokens=900, cached_tokens=100, completion_tokens=tokens,
        prefill_s=9, decode_s=2, decode_split={}, stalls=[*stalls], wire={}, requantized={},
    )  # fmt: skip


async def reported(*events):
    """The client leaves after the last event."""

    def send(command):
        for event in events:
            client.requests.deliver(RequestOutput(command.id, event))

    client = ModelClient(0, None, send, (found := []).append)
    client.model = granite()
    answer = client.generate(GenerationRequest(prompt="Hi"))
    for _ in events:
        await anext(answer)
    await answer.aclose()
    assert found[:2] == [AnswersRunning(1), AnswersRunning(0)]
    return [(each.prompt_tokens, each.answer_tokens, each.token_us) for each in found[2:]]


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (PromptProgress(0), []),
        (PromptProgress(356, 100), [(800, 0, 0)]),
        (done(), [(800, 21, 100_000)]),
        (done(tokens=2), [(800, 2, 0)]),
        (done(stalls=[1.0]), [(800, 21, 0)]),
    ],
)
def test_abandoned_prompts_count_and_only_undisturbed_answers_are_timed(last, expected):
    assert asyncio.run(reported(Admitted(900), last)) == expected


def test_an_answer_reports_how_its_drafts_did():
    stats = RequestStats(accepted_tokens=12, rejected_drafts=3, draft_s=0.1)
    for _ in range(4):
        stats.count_verifying(0.275, plain_pass_s=0.15)
    tally = AnswerTally(is_timed=True)
    tally.add(replace(done(), decode_split=stats.drafts()))
    answer = tally.result(11.0)
    assert (answer.draft_right_percent, answer.draft_gain_percent) == (80, 160)
