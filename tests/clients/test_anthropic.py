"""Anthropic's official client against a real daemon."""

from typing import Any, Literal

import anthropic
import pydantic
import pytest

pytestmark = [pytest.mark.model, pytest.mark.swarm]
MODEL = "smollm2-135m-instruct"
QUESTION = {"role": "user", "content": "Count from 1 to 9."}
PROMPT = {"model": MODEL, "system": "Be exact.", "messages": [QUESTION]}
REQUEST = PROMPT | {"max_tokens": 2, "extra_body": {"temperature": 0}}


@pytest.fixture(scope="module")
def client(url: str) -> Any:
    with anthropic.Anthropic(base_url=url, api_key="none") as client:
        yield client


def test_whole_and_streamed_messages_agree_with_count_tokens(client: Any) -> None:
    whole = client.messages.create(**REQUEST)
    with client.messages.stream(**REQUEST) as stream:
        assert "".join(stream.text_stream) == whole.content[0].text
        streamed = stream.get_final_message()
    counted = client.messages.count_tokens(**PROMPT).input_tokens
    for message in (whole, streamed):
        assert (message.stop_reason, message.usage.output_tokens) == ("max_tokens", 2)
        assert message.usage.input_tokens + message.usage.cache_read_input_tokens == counted
    assert streamed.usage.cache_read_input_tokens > 0


def test_a_prefill_is_continued_up_to_a_stop_sequence(client: Any) -> None:
    messages = [QUESTION, {"role": "assistant", "content": "1, 2, 3,"}]
    reply = client.messages.create(
        **REQUEST | {"messages": messages, "max_tokens": 8}, stop_sequences=["x", "5"]
    )
    assert reply.content[0].text == " 4, "
    assert (reply.stop_reason, reply.stop_sequence) == ("stop_sequence", "5")


def test_structured_output_is_parsed(client: Any) -> None:
    class Sky(pydantic.BaseModel):
        colour: Literal["red", "blue"]

    reply = client.messages.parse(**REQUEST | {"max_tokens": 40}, output_format=Sky)
    assert (type(reply.parsed_output), reply.stop_reason) == (Sky, "end_turn")


def test_the_model_is_listed(client: Any) -> None:
    model, *_others = client.models.list()  # the default comes first
    assert (model.id, model.type, model.display_name) == (MODEL, "model", MODEL)


def test_errors_have_anthropics_format(client: Any) -> None:
    with pytest.raises(anthropic.NotFoundError, match=MODEL) as caught:
        client.messages.create(**REQUEST | {"model": "another"})
    body = caught.value.body
    assert (body["type"], body["error"]["type"]) == ("error", "not_found_error")
    with pytest.raises(
        anthropic.BadRequestError, match=r"prompt is too long: 6\d\d tokens > 512 max"
    ):
        client.beta.messages.create(**REQUEST | {"system": "word " * 600}, stream=True)
