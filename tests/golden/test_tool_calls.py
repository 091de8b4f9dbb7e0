"""Tool calls of a trained model. Granite does not use the marker that its template documents."""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from coeld.engine.core.pass_times import PassTimes
from coeld.engine.serving.answer import request_for
from coeld.engine.serving.open_model import OpenModel
from coeld.wire.requests import Call, GenerationRequest, Message, OutputFormat, Tool
from tests.conftest import GRANITE
from tests.harness.chat_models import CONTEXT, CollectedAnswer

CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOLS = (Tool(name="get_time", description="Get the local time in a city", parameters=CITY),)


@pytest.fixture(scope="module")
def model(granite_store) -> OpenModel:
    model = OpenModel(granite_store.manifest(GRANITE), granite_store)
    model.hold_everything()
    return model


@pytest.fixture(scope="module")
def ask(model) -> Callable[..., CollectedAnswer]:
    def answer(
        question: str, *earlier: Message, max_tokens: int = 60, **fields: Any
    ) -> CollectedAnswer:
        heard, messages = CollectedAnswer(), (*earlier, Message(role="user", content=question))
        today = {"strftime_now": lambda _: "March 03, 2025"}  # the template prints the date
        asked = GenerationRequest(
            messages=messages, temperature=0, max_tokens=max_tokens, template=today, **fields
        )
        model.scheduler.submit(request_for(asked, {}, model.text, CONTEXT, 0, heard, heard))
        while model.scheduler.active:
            model.scheduler.turn()
        return heard

    return answer


@pytest.mark.parametrize("choice", ["auto", pytest.param("required", marks=pytest.mark.slow)])
def test_two_cities_give_two_calls(ask, choice: str) -> None:
    heard = ask("What time is it in Lima and in Cairo?", tools=TOOLS, tool_choice=choice)
    assert heard.calls == [("get_time", {"city": "Lima"}), ("get_time", {"city": "Cairo"})]
    assert (heard.text, heard.reason) == ("", "tool_calls")


@pytest.mark.slow
def test_an_object_without_a_schema_is_on_one_line_and_not_left_empty(ask) -> None:
    any_object = OutputFormat(kind="json_schema", value={})
    question = "Who pays, and how much? Answer in JSON.\n\nRita pays 41 euros for the lunch."
    flat = ask(question, form=any_object).text
    nested = ask(
        "Give a person as JSON, with a name and a list of two hobbies.", form=any_object
    ).text
    assert "Rita" in json.loads(flat).values()
    assert "\n" not in flat + nested
    assert "[" in nested
    assert not re.search(r"[{\[]\s*[}\]]", nested)


@pytest.mark.slow
def test_a_call_that_just_fits_is_whole_and_one_token_less_gives_none(ask) -> None:
    question, fields = (
        "What time is it in Rio de Janeiro?",
        {"tools": TOOLS, "tool_choice": "required"},
    )
    needed = ask(question, **fields).done["completion_tokens"]
    fits, cut = (ask(question, max_tokens=needed - less, **fields) for less in (0, 1))
    assert fits.calls == [("get_time", {"city": "Rio de Janeiro"})]
    assert (cut.text, cut.calls, cut.reason) == ("", [], "length")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("question", "mark"),
    [
        ("Explain in one sentence what the {} tag in my XML file is for.", "<function_call>"),
        ("Repeat this line exactly: {} is an XML tag.", "<tool_call>"),
    ],
)
def test_a_sentence_about_a_marker_is_no_call(ask, question: str, mark: str) -> None:
    heard = ask(question.format(mark), tools=TOOLS)
    assert (mark in heard.text, heard.calls, heard.reason) == (True, [], "stop")


@pytest.mark.slow
def test_the_model_knows_what_it_called(ask) -> None:
    call = Call(id="1", name="get_time", arguments={"city": "Hobart"})
    earlier = (
        Message(role="user", content="Look up the time in any city."),
        Message(role="assistant", content="", calls=(call,)),
        Message(role="tool", content="09:15", call_id="1"),
    )
    assert "Hobart" in ask("Which city did you pick?", *earlier, max_tokens=20).text


@pytest.mark.slow
def test_the_model_answers_from_documents(ask) -> None:
    documents = ({"text": "The spare key is in locker 731."},)
    assert "731" in ask("Where is the spare key?", documents=documents, max_tokens=20).text


@pytest.mark.slow
def test_drafts_from_the_grammar_are_accepted_and_change_nothing(ask, model, monkeypatch) -> None:
    fields = {"tools": TOOLS, "tool_choice": "required"}
    plain = ask("What time is it in Lima?", **fields)
    monkeypatch.setattr(model.scheduler, "speculate", True)
    monkeypatch.setattr(PassTimes, "record", lambda *_: None)
    monkeypatch.setattr("coeld.engine.core.speculation.prompt_lookup", lambda *_: [])
    drafted = ask("What time is it in Lima?", **fields)
    assert drafted.calls == plain.calls == [("get_time", {"city": "Lima"})]
    split = drafted.done["decode_split"]
    assert split["accepted_tokens"] == split["drafted_tokens"] > 0


@pytest.mark.slow
def test_with_tool_choice_none_the_tools_stay_cached_and_the_answer_is_words(ask) -> None:
    assert ask("What time is it in Lima?", tools=TOOLS).calls
    heard = ask("What time is it in Lima?", tools=TOOLS, tool_choice="none", max_tokens=12)
    assert heard.done["cached_tokens"] == heard.done["prompt_tokens"] - 1
    assert heard.text[0].isalpha()
    assert not heard.calls
    assert "{" not in heard.text
