"""Tests what /status and the log say about a request."""

import logging

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from coeld.agent.api.monitoring.metrics import histograms
from coeld.agent.queueing.request_progress import EmbeddingProgress, RequestProgress
from coeld.errors import BadRequest, EngineGone
from coeld.wire.requests import Admitted, DecodeProgress, Embedded, PromptProgress, TextDelta
from tests.harness.api_answers import DONE


def test_a_long_request_is_followed_through_its_states(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    now_s = 0.0
    progress = RequestProgress("tiny", 1, lambda: now_s)
    progress.take(Admitted(9900))
    progress.take(PromptProgress(0))
    assert progress.status().state == "waiting"
    progress.take(PromptProgress(1000, 900, 2.0, 230.0))
    for now_s in (12.0, 17.0):  # noqa: B007 - the clock reads it
        progress.take(PromptProgress(1500, 900, 12.0, 200.0))
    assert to_builtins(progress.status()) == {
        "model": "tiny",
        "state": "prefill",
        "prompt_tokens": 9900,
        "cached_tokens": 900,
        "processed_tokens": 1500,
        "generated_tokens": 0,
        "remaining_s": 195.0,
    }
    now_s = 202.0
    for event in (PromptProgress(9900, 900, 200.0, 0.0), DecodeProgress(3), TextDelta("secret")):
        progress.take(event)
    status = progress.status()
    assert (status.state, status.generated_tokens, status.remaining_s) == (
        "decode",
        3,
        None,
    )
    progress.take(replace(DONE, prompt_tokens=9900, cached_tokens=900, prefill_s=200.0))
    assert progress.complete
    assert caplog.messages == [
        "tiny: reading the prompt, 1,500 of 9,900 tokens, about 3.3 min left",
        "tiny: answered in 3.4 min: 9,900 prompt tokens (900 cached) at 45.0 tok/s, "
        "3 generated at 8.0 tok/s (stop)",
    ]


@pytest.mark.parametrize(
    ("error", "level", "line"),
    [
        (None, "INFO", "tiny: cancelled after 0 s, while waiting"),
        (BadRequest("the tool 'secret' is invalid"), "INFO", "tiny: refused: invalid request"),
        (EngineGone("it died"), "WARNING", "tiny: failed after 0 s, while waiting: it died"),
    ],
)
def test_an_unfinished_request_gets_one_line_without_its_text(error, level, line, caplog) -> None:
    caplog.set_level(logging.INFO)
    RequestProgress("tiny", 1, lambda: 0.0).log_unfinished(error)
    assert [(record.levelname, record.message) for record in caplog.records] == [(level, line)]


def test_an_embedding_request_is_listed_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    progress = EmbeddingProgress("minilm", 3, iter((0.0, 2.0)).__next__)
    assert (progress.status().state, progress.status().texts) == ("embedding", 3)
    progress.finish(Embedded([], [50]))
    assert progress.complete
    assert caplog.messages == ["minilm: answered in 2 s: 3 texts, 50 tokens at 25.0 tok/s"]


def test_each_answer_enters_the_latency_histograms_once() -> None:
    now_s = 0.0
    progress = RequestProgress("timed", 1, lambda: now_s)
    for now_s in 3.0, 4.0:
        progress.take(DecodeProgress(int(now_s)))
    progress.take(replace(DONE, completion_tokens=9, decode_s=2.0))
    lines = histograms().splitlines()
    for name, seconds in ("to_first_token", 3.0), ("per_output_token", 0.25):
        assert f'coeld_time_{name}_seconds_count{{model="timed"}} 1.0' in lines
        assert f'coeld_time_{name}_seconds_sum{{model="timed"}} {seconds}' in lines
