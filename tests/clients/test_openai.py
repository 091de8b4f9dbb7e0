"""OpenAI's own client, at what its quick start shows."""

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Literal

import httpx
import openai
import pydantic
import pytest

pytestmark = [pytest.mark.model, pytest.mark.swarm]
MODEL = "smollm2-135m-instruct"
HELLO = [{"role": "user", "content": "Say hello."}]
WEATHER = {
    "type": "function",
    "function": {
        "name": "weather",
        "description": "The weather in a city",
        "parameters": {
            "type": "object",
            "properties": {"city": {"enum": ["Rome", "Oslo"]}},
            "required": ["city"],
            "additionalProperties": False,
        },
        "strict": True,
    },
}


class Answer(pydantic.BaseModel):
    colour: Literal["red", "blue"]
    sure: bool


@pytest.fixture(scope="module")
def client(url: str) -> Any:
    with openai.OpenAI(base_url=f"{url}/v1/", api_key="none") as client:
        yield client


def test_a_chat_whole_and_streamed(client: Any) -> None:
    asked = {"model": MODEL, "messages": HELLO, "max_tokens": 4, "temperature": 0}
    whole = client.chat.completions.create(**asked).choices[0].message.content
    chunks = [*client.chat.completions.create(**asked, stream=True)]
    assert whole
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == whole


def test_a_tool_is_called_and_its_result_is_answered(client: Any) -> None:
    messages: list[Any] = [{"role": "user", "content": "How is the weather in Rome?"}]
    asked = {"model": MODEL, "tools": [WEATHER], "max_tokens": 60, "temperature": 0}
    reply = client.chat.completions.create(**asked, messages=messages, tool_choice="required")
    (call,) = reply.choices[0].message.tool_calls
    assert call.function.name == "weather"
    assert json.loads(call.function.arguments) in ({"city": "Rome"}, {"city": "Oslo"})
    messages += [
        reply.choices[0].message,
        {"role": "tool", "tool_call_id": call.id, "content": "hot"},
    ]
    reply = client.chat.completions.create(**asked | {"max_tokens": 4}, messages=messages)
    assert reply.choices[0].finish_reason in ("stop", "length", "tool_calls")


def test_json_is_parsed(client: Any) -> None:
    messages = [{"role": "user", "content": "What colour is the sky?"}]
    asked = {"model": MODEL, "messages": messages, "response_format": Answer, "max_tokens": 60}
    parsed = client.chat.completions.parse(**asked).choices[0].message.parsed
    assert isinstance(parsed, Answer)


@pytest.mark.slow
def test_a_response_whole_streamed_and_gone_on_from(client: Any) -> None:
    asked = {"model": MODEL, "max_output_tokens": 16, "temperature": 0}
    first = client.responses.create(**asked, input="Say hello.")
    assert first.output_text
    with client.responses.stream(**asked, input="Say hello.") as stream:
        events = [*stream]
    assert events[-1].response.output_text == first.output_text
    again = client.responses.create(**asked, input="Again.", previous_response_id=first.id)
    assert again.usage.input_tokens > first.usage.input_tokens


@pytest.mark.slow
def test_eight_streams_at_once_are_all_answered(client: Any) -> None:
    def ask(number: int) -> str:
        messages = [{"role": "user", "content": f"Say {number}."}]
        asked = {"model": MODEL, "messages": messages, "max_tokens": 4}
        chunks = client.chat.completions.create(**asked, stream=True)
        return [chunk.choices[0].finish_reason for chunk in chunks][-1]

    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(ask, range(8))) <= {"stop", "length"}


def test_a_client_that_cancels_or_times_out_leaves_the_device_free(client: Any) -> None:
    story = {"model": MODEL, "messages": [{"role": "user", "content": "Tell me a long story."}]}
    stream = client.chat.completions.create(**story, stream=True)
    next(iter(stream))
    stream.close()
    with pytest.raises(openai.APITimeoutError):
        client.with_options(timeout=0.2, max_retries=0).chat.completions.create(**story)
    assert client.chat.completions.create(model=MODEL, messages=HELLO, max_tokens=1).choices


def test_a_model_that_is_not_there_is_named_with_those_that_are(client: Any) -> None:
    assert next(model.id for model in client.models.list()) == MODEL  # the default comes first
    assert client.models.retrieve(MODEL).id == MODEL
    with pytest.raises(openai.NotFoundError, match=MODEL):
        client.chat.completions.create(model="gpt-5", messages=HELLO)


def test_related_texts_have_near_vectors(client: Any) -> None:
    texts = ["The cat sleeps on the sofa.", "A kitten naps on the couch.", "Taxes rose in 1987."]
    with pytest.raises(openai.BadRequestError, match="more than 2048 texts"):
        client.embeddings.create(model=MODEL, input=["a"] * 2049)
    data = client.embeddings.create(model=MODEL, input=texts).data
    cat, kitten, taxes = (one.embedding for one in data)

    def product(a: list[float], b: list[float]) -> float:
        return sum(x * y for x, y in zip(a, b, strict=True))

    assert product(cat, cat) == pytest.approx(1, abs=1e-3)
    assert product(cat, kitten) > product(cat, taxes)


def test_the_name_that_ollama_lists_is_accepted_in_any_case(client: Any) -> None:
    name = f"{MODEL.upper()}:latest"
    assert client.chat.completions.create(model=name, messages=HELLO, max_tokens=1).model == MODEL


def test_json_that_is_cut_off_ends_with_length(client: Any) -> None:
    with pytest.raises(openai.LengthFinishReasonError):
        client.chat.completions.parse(
            model=MODEL, messages=HELLO, response_format=Answer, max_tokens=6
        )


def test_truncation_auto_drops_the_oldest_turns_and_says_so(client: Any) -> None:
    old = [{"role": "user", "content": "word " * 600}, {"role": "assistant", "content": "Yes."}]
    asked = {"model": MODEL, "input": old + HELLO, "max_output_tokens": 2}
    with pytest.raises(openai.BadRequestError, match="context_length_exceeded"):
        client.responses.create(**asked)
    assert client.responses.create(**asked, truncation="auto").x_coeld["dropped_messages"] == 2


def test_tokenize_counts_the_tools_of_a_request(client: Any) -> None:
    asked = {"model": MODEL, "messages": HELLO, "tools": [WEATHER], "max_tokens": 1}
    counted = client.post("/tokenize", body=asked, cast_to=object)
    used = client.chat.completions.create(**asked).usage.prompt_tokens
    assert counted["count"] == len(counted["tokens"]) == used


@pytest.mark.parametrize("repeats", [0, 20_000])
def test_tokens_of_any_number_of_chunks_give_the_text_back(client: Any, repeats: int) -> None:
    text = "Grüße, world. " * repeats
    tokens = client.post("/tokenize", body={"content": text}, cast_to=object)["tokens"]
    address = str(client.base_url.join("/detokenize"))
    assert client.post(address, body={"tokens": tokens}, cast_to=object)["content"] == text


def test_logprobs_are_streamed(client: openai.OpenAI) -> None:
    chunks = client.chat.completions.create(
        model=MODEL, messages=HELLO, max_tokens=3, temperature=0, logprobs=True, stream=True
    )
    choices = [chunk.choices[0] for chunk in chunks]
    tokens = [one.token for choice in choices if choice.logprobs for one in choice.logprobs.content]
    assert "".join(tokens) == "".join(choice.delta.content or "" for choice in choices) != ""


def test_a_streamed_response_reports_an_overflow_as_an_event(client: openai.OpenAI) -> None:
    *_, last = client.responses.create(model=MODEL, input="word " * 600, stream=True)
    assert (last.type, last.response.error.code) == ("response.failed", "context_length_exceeded")
    with pytest.raises(openai.BadRequestError, match="context_length_exceeded"):
        client.responses.create(model=MODEL, input="word " * 600)


def test_a_stored_response_is_retrieved_and_deleted(client: Any) -> None:
    made = client.responses.create(model=MODEL, input="Say hi.", max_output_tokens=2, top_p=0.5)
    assert (made.temperature, made.top_p) == (0.8, 0.5)
    assert client.responses.retrieve(made.id) == made
    client.responses.delete(made.id)
    with pytest.raises(openai.NotFoundError, match="not stored here"):
        client.responses.retrieve(made.id)


def test_a_websocket_handshake_is_told_to_use_http(url: str) -> None:
    headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
    headers["Sec-WebSocket-Key"] = "AAAAAAAAAAAAAAAAAAAAAA=="
    with httpx.Client(base_url=url) as http:
        refused = http.get("/v1/responses", headers=headers)
        assert (refused.status_code, "plain HTTP" in refused.json()["error"]["message"]) == (
            426,
            True,
        )
        assert http.get("/v1/models").status_code == 200
