"""Ollama's own client."""

import json
import urllib.error
import urllib.request
from typing import Any

import httpx
import ollama
import pytest

pytestmark = [pytest.mark.model, pytest.mark.swarm]
MODEL = "smollm2-135m-instruct"
HELLO = [{"role": "user", "content": "Say hello."}]
SHORT = {"num_predict": 4, "temperature": 0}


@pytest.fixture(scope="module")
def client(url: str) -> Any:
    with ollama.Client(url) as client:
        yield client


def test_the_model_is_found_and_talks(client: Any) -> None:
    model, *_ = client.list().models  # the default comes first
    assert client.show(model.model).modelinfo["coeld.context_length"]
    whole = client.chat(model.model, HELLO, options=SHORT)
    chunks = [*client.chat(MODEL, HELLO, options=SHORT, stream=True)]
    assert "".join(chunk.message.content for chunk in chunks) == whole.message.content
    assert (chunks[-1].done, chunks[-1].eval_count) == (True, whole.eval_count)
    assert client.generate(MODEL, "Say hello.", options=SHORT).response == whole.message.content


def test_json_has_the_form_that_was_asked_for(client: Any) -> None:
    form = {"type": "object", "properties": {"sure": {"type": "boolean"}}, "required": ["sure"]}
    reply = client.chat(MODEL, HELLO, format=form | {"additionalProperties": False})
    assert json.loads(reply.message.content)["sure"] in (True, False)


def test_texts_become_vectors(client: Any) -> None:
    found = client.embed(MODEL, ["one", "two"]).embeddings
    assert len(found) == 2
    assert client.embeddings(MODEL, "one").embedding == pytest.approx(found[0], abs=1e-5)


def test_the_context_length_is_among_the_parameters(client: Any) -> None:
    assert client.show(MODEL).parameters == "num_ctx 512"


def test_pulling_the_served_model_gives_a_complete_line(url: str) -> None:
    assert httpx.post(f"{url}/api/pull", json={"model": MODEL}).text == '{"status":"success"}\n'


def test_generate_continues_from_the_context_that_it_returned(client: Any) -> None:
    first = client.generate(MODEL, "My dog is called Pepper.", options=SHORT)
    *_, last = client.generate(MODEL, "Who?", context=first.context, options=SHORT, stream=True)
    assert last.prompt_eval_count > len(first.context) > first.prompt_eval_count
    assert last.context[: len(first.context)] == first.context


def test_truncate_drops_the_oldest_turns_and_says_so(url: str) -> None:
    old = [{"role": "user", "content": "word " * 600}, {"role": "assistant", "content": "Yes."}]
    body = {"model": MODEL, "messages": old + HELLO, "options": SHORT, "stream": False}
    assert httpx.post(f"{url}/api/chat", json=body, timeout=60).status_code == 400
    reply = httpx.post(f"{url}/api/chat", json=body | {"truncate": True}, timeout=60).json()
    assert reply["x_coeld"]["dropped_messages"] == 2


def test_a_bad_chunk_is_named_and_a_long_one_is_cut_on_request(client: Any, url: str) -> None:
    assert len(client.embed(MODEL, ["one", ""]).embeddings) == 2
    with pytest.raises(ollama.ResponseError, match=r"input\[1\]"):
        client.embed(MODEL, ["one", "word " * 600])
    body = {"input": ["one", "word " * 600], "truncate": True}
    reply = httpx.post(f"{url}/api/embed", json=body, timeout=60).json()
    assert (len(reply["embeddings"]), reply["x_coeld"]["truncated"]) == (2, [1])


def test_a_prefilled_answer_is_continued_with_logprobs(client: Any) -> None:
    messages = [
        {"role": "user", "content": "Count from 1 to 10."},
        {"role": "assistant", "content": "1, 2, 3, 4,"},
    ]
    options = {"temperature": 0, "num_predict": 3}
    reply = client.chat(MODEL, messages, options=options, logprobs=True, top_logprobs=2)
    assert reply.message.content == "".join(one.token for one in reply.logprobs) == " 5,"
    assert len(reply.logprobs[0].top_logprobs) == 2


def test_urllib_reads_the_refusal_of_a_body_that_it_sends_whole(url: str) -> None:
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(f"{url}/api/chat", b" " * (64 << 20))
    with caught.value as response:
        assert (response.code, b"larger than" in response.read()) == (413, True)


def test_num_ctx_limits_a_text_to_embed(client: Any) -> None:
    text, options = "one two three four five six", {"num_ctx": 4}
    assert client.embed(MODEL, text, truncate=True, options=options).prompt_eval_count == 4
    with pytest.raises(ollama.ResponseError, match="the input length exceeds the context length"):
        client.embed(MODEL, text, truncate=False, options=options)


def test_the_list_describes_each_model(client: Any, url: str) -> None:
    model, *_ = httpx.get(f"{url}/api/tags").json()["models"]
    details = [model["details"][name] for name in ("family", "context_length", "embedding_length")]
    assert (details, model["capabilities"]) == (["llama", 512, 576], ["completion", "tools"])
    assert client.show(MODEL).license.lower() == "apache-2.0"
