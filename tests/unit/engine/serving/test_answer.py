"""How an answer's text is divided into events for the agent."""

import math

import pytest
from msgspec.structs import replace

from coeld.engine.serving import answer
from coeld.wire.requests import Reasoning, TextDelta
from tests.harness.chat_models import scripted
from tests.harness.chat_requests import ASK

OUTPUT = "<think>Count them first.</think>one two three"


@pytest.fixture
def deltas(family, monkeypatch):
    def run(report_s: float = math.inf, **fields) -> list:
        monkeypatch.setattr(answer, "REPORT_S", report_s)
        events = scripted(family("qwen"), replace(ASK, **fields), OUTPUT).events
        return [event for event in events if isinstance(event, TextDelta | Reasoning)]

    return run


def test_a_stream_gets_an_event_for_each_token(deltas, family) -> None:
    texts = [event for event in deltas() if isinstance(event, TextDelta)]
    assert len(texts) == len(family("qwen").tokens("one two three"))


def test_without_a_stream_text_waits_for_the_next_progress_report(deltas) -> None:
    assert deltas(stream=False) == [Reasoning("Count them first."), TextDelta("one two three")]
    assert deltas(0.0, stream=False) == deltas()


def test_text_that_is_waiting_is_sent_before_a_stop_string(deltas) -> None:
    assert deltas(stream=False, stop=(" thr",))[-1] == TextDelta("one two")


def test_log_probabilities_stay_beside_their_text(deltas) -> None:
    assert deltas(stream=False, logprobs=0) == deltas(logprobs=0)
