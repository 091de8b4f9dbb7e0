"""Which answers count as loops, with the tokenizers of real models."""

import json
from collections.abc import Iterable, Sequence
from random import Random

import pytest
from msgspec.structs import replace

from coeld.engine.core.repetition import (
    REPEATED_TIMES,
    REPEATED_TOKENS,
    RepetitionGuard,
    requested_count,
)
from coeld.engine.core.sampler import Sampler
from coeld.wire.requests import GenerationRequest, Message, OutputFormat
from tests.harness.chat_models import scripted

VILLAGES = "Give a numbered list of all the villages in Estonia."


def asking(*questions: str) -> GenerationRequest:
    return GenerationRequest(messages=tuple(Message(role="user", content=q) for q in questions))


def lines(pattern: str, numbers: Iterable[int]) -> str:
    return "".join(pattern.format(n=n, twice=2 * n) for n in numbers)


def ended_at(text, answer: str, prompt: Sequence[int] = ()) -> int | None:
    guard = RepetitionGuard(lambda token: text.decode([token]), prompt=prompt)
    return next((at for at, token in enumerate(text.tokens(answer), 1) if guard.add(token)), None)


def test_an_answer_that_repeats_itself_is_noticed_and_others_are_not() -> None:
    random = Random(1)
    for period in (1, 7, 60, 300):
        passage = random.choices(range(5000), k=period)
        repeats, count = RepetitionGuard(chr), 0
        for token in random.choices(range(5000), k=50):
            assert not repeats.add(token)
        while not repeats.add(passage[count % period]):
            count += 1
        assert count + 1 == period + max(REPEATED_TOKENS, REPEATED_TIMES * period)
    repeats = RepetitionGuard(chr)
    table = [token for row in range(300) for token in (1, 2, 100 + row, 3, 4)]
    assert not any(map(repeats.add, table)), "rows that differ in one word are no repetition"


@pytest.mark.parametrize(
    ("pattern", "numbers"),
    [
        ("{n}. Nälän\n", range(11, 400)),
        ("{n}.\n", range(1, 600)),
        ("| {n} | item_{twice} | 3.5 kg |\n", range(900, 0, -7)),
        ("Step {n}: " + " ".join(f"and {a}{b}" for a in "abcdefg" for b in "uvwxyz"), range(30)),
    ],
    ids=["list", "bare", "table", "paragraphs"],
)
def test_a_loop_of_counters_ends_within_1500_tokens(family, pattern, numbers) -> None:
    assert ended_at(family("granite"), lines(pattern, numbers)) <= 1500


def test_a_token_may_hold_several_digits_and_other_text() -> None:
    spellings = [one for n in range(990, 1500) for one in (f" {n // 100}", f"{n % 100:02},")]
    guard = RepetitionGuard(spellings.__getitem__)
    assert any(map(guard.add, range(len(spellings))))


def test_numbers_that_do_not_count_are_no_loop(family) -> None:
    random = Random(1)
    rows = "".join(f"{n},{random.randrange(100)}\n" for n in range(300))
    digits = "".join(random.choices("0123456789", k=1200))
    assert ended_at(family("granite"), rows + digits) is None


@pytest.mark.parametrize(
    ("ask", "count"),
    [
        (asking(VILLAGES), 1),
        (asking("Count from 1 to 1,500."), 1500),
        (asking("数到800。"), 800),
        (asking("Count to one thousand.", "Go on."), 10_000),
        (asking("Count to 900.", "Thanks.", VILLAGES), 1),
        (asking("List the villages as of 2024, with A4000 at 3.14159. Call 5551234567."), 1),
        (asking("List the years from 1950 to 2025."), 76),
        (asking("List the invoice numbers from 240001 to 240500."), 500),
        (asking(f"List 20 names. {'Text. ' * 200}5000 {'Text. ' * 200}"), 20),
        (GenerationRequest(prompt="The first 300 numbers: 1, 2,"), 300),
        (replace(asking(""), form=OutputFormat(kind="regex", value=r"(\d+,){1,700}")), 700),
    ],
)
def test_the_request_says_how_far_an_answer_may_count(ask, count: int) -> None:
    assert requested_count(ask, str) == count


def test_requested_counting_finishes_and_a_loop_beyond_it_is_reported(family) -> None:
    text, ask = family("smollm2"), asking("Count from 1 to 250.")
    wanted = lines("{n}, ", range(1, 251))
    assert scripted(text, ask, wanted).text == wanted
    heard = scripted(text, ask, lines("{n}, ", range(1, 300)))
    assert (heard.reason, heard.done["repeats"]) == ("length", True)
    assert wanted in heard.text


@pytest.mark.parametrize(("limit", "repeats"), [({"maxItems": 5000}, False), ({}, True)])
def test_counters_that_a_schema_bounds_are_finished(family, limit: dict, repeats: bool) -> None:
    schema = {"type": "array", "items": {"type": "integer"}, **limit}
    ask = replace(asking("Go."), form=OutputFormat(kind="json_schema", value=schema))
    heard = scripted(family("granite"), ask, json.dumps([*range(250)]))
    assert heard.done["repeats"] == repeats


ROW = "bus ticket,2.50\n"


@pytest.mark.parametrize(
    ("given", "written"),
    [
        ("0, ", "0, "),
        ("0 ", "0,"),
        ("0", "0"),
        ("- ", "- "),
        (ROW, ROW),
        (ROW, '{{"item": "bus ticket", "price": 2.5}}, '),
        ("yes\n", r"yes\n"),
        ("row {n}: dry\n", "{n}. dry\n"),
    ],
)
def test_an_answer_may_repeat_for_as_long_as_its_prompt(family, given: str, written: str) -> None:
    text = family("smollm2")
    times = 1200 * 20 // len(text.tokens(lines(written, range(20))))
    prompt = text.tokens(f"Copy this:\n{lines(given, range(times))}Thanks.")
    copy, loop = (lines(written, range(factor * times)) for factor in (1, 2))
    assert ended_at(text, copy) is not None
    assert len(text.tokens(copy)) < ended_at(text, loop, prompt=prompt)


def test_a_repetition_in_the_prompt_does_not_prolong_another_loop(family) -> None:
    text, loop = family("smollm2"), "and so on " * 400
    assert ended_at(text, loop, prompt=text.tokens(ROW * 500)) == ended_at(text, loop) < 1010


def test_json_that_copies_a_long_repetition_is_complete(family) -> None:
    readings = json.dumps([0] * 400 + [4, 11, 7, 2])
    form = OutputFormat(kind="json_schema", value={"type": "array", "items": {"type": "integer"}})
    heard = scripted(family("granite"), replace(asking(f"Copy {readings}"), form=form), readings)
    assert (heard.text, heard.reason) == (readings, "stop")


def test_a_continued_answer_ends_at_the_same_token(family) -> None:
    text = family("smollm2")
    answer = lines("{n}. Nälän\n", range(200))
    sampler = Sampler(guard=RepetitionGuard(lambda token: text.decode([token])))
    for token in text.tokens(answer)[: ended_at(text, answer)]:
        assert not sampler.repeats
        sampler.replay(token, text.manifest.shape.vocab)
    assert sampler.repeats
