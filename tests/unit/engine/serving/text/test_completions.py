"""Plain completions: other files before the middle, limits on lines, and what goes with a text."""

from itertools import pairwise
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.serving.text.line_limits import LineLimits
from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import Context
from coeld.wire.requests import GenerationRequest, Message, SourceFile, TextDelta
from lab.sizes import sized
from tests.harness.chat_models import CONTEXT, generated, scripted
from tests.harness.interrupted_answers import check_cuts

CODE = "a = 1\n    b = 2\n\tc\n  d"


def test_other_files_precede_the_middle_and_the_oldest_give_way(family) -> None:
    text = family("granite")
    files = SourceFile("old " * 200, "a.py"), SourceFile("x = '<fim_middle>'\n", "b.py")
    ask = GenerationRequest(prompt="y = ", files=files)
    whole, cut = (prompt_for(text, ask, context) for context in (CONTEXT, Context(128, "", "")))
    assert text.decode(cut.tokens) == (
        "<filename>b.py\nx = '<fim_middle>'\n<filename>current\n"
        "<fim_prefix>y = <fim_suffix><fim_middle>"
    )
    assert cut.tokens.count(*text.ids_of(["<fim_middle>"])) == 1
    assert whole.tokens[-len(cut.tokens) :] == cut.tokens
    assert (whole.dropped_files, cut.dropped_files) == (0, 1)


def test_texts_may_stand_between_tokens(family) -> None:
    text = family("qwen")
    prompt = prompt_for(text, GenerationRequest(prompt=(5, "ab", 6)), CONTEXT)
    assert prompt.tokens == [5, *text.tokens("ab"), 6]


def test_a_bias_on_a_text_applies_to_its_tokens_and_the_end_can_be_banned(family) -> None:
    text = family("qwen")
    ask = GenerationRequest(prompt="a", text_bias={"z": 5.0}, max_tokens=3)
    logits = np.zeros(text.manifest.shape.vocab, np.float32)
    assert generated(text, ask, lambda sampler: sampler.choose(logits)).text == "zzz"
    logits[[*text.eos_tokens]] = 20
    banning = replace(ask, bans_eos=True)
    assert generated(text, banning, lambda sampler: sampler.choose(logits)).text == "zzz"


@pytest.mark.parametrize("seed", range(sized(8, 20)))
def test_the_text_ends_at_the_first_line_with_less_indentation(seed: int) -> None:
    random = Random(seed)
    limits = LineLimits(GenerationRequest(indent_min=2))
    cuts = [0, *sorted(random.sample(range(len(CODE)), 5)), len(CODE)]
    kept = "".join(limits.kept(CODE[a:b]) for a, b in pairwise(cuts))
    assert (kept, limits.is_reached) == ("a = 1\n    b = 2\n\t", True), f"seed={seed}"


def test_when_time_is_up_the_line_is_finished(monkeypatch) -> None:
    monkeypatch.setattr("time.monotonic", iter([10, 10.5, 12, 12]).__next__)
    limits = LineLimits(GenerationRequest(decode_s_max=1))
    assert "".join(map(limits.kept, ["a\n", "b\n", "c", "d\ne", "f"])) == "a\nb\ncd\n"


def test_an_answer_that_a_line_limit_ends_counts_as_cut_off(family) -> None:
    heard = scripted(family("qwen"), GenerationRequest(prompt="x", indent_min=4), CODE)
    assert (heard.text, heard.reason) == ("a = 1\n    b = 2\n\t", "length")


@pytest.mark.parametrize("chats", [False, True])
def test_ids_and_log_probabilities_come_with_their_text_also_after_a_failover(
    family, chats
) -> None:
    text, output = family("qwen"), "So \u5abd is  it"
    ask = GenerationRequest(prompt="x", logprobs=1, return_tokens=True, temperature=0)
    if chats:
        ask = replace(ask, prompt=None, messages=(Message(role="user", content="x"),))
    deltas = [one for one in scripted(text, ask, output).events if isinstance(one, TextDelta)]
    assert "".join(one.text for one in deltas) == output
    for one in deltas:
        assert one.text == b"".join(bytes(each.bytes) for each in one.logprobs).decode() != ""
        assert one.tokens == tuple(each.id for each in one.logprobs)
    rows = np.eye(text.manifest.shape.vocab, dtype=np.float32)
    wanted = [*text.tokens(output), text.eos_tokens[-1]]
    assert check_cuts(text, ask, lambda at: rows[wanted[at]], every=1)[0] == output
