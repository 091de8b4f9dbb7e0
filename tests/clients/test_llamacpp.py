"""Programs written for llama.cpp's server, with a trained model."""

import json
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

pytestmark = [pytest.mark.model, pytest.mark.swarm]
MODEL = "smollm2-135m-instruct"
GREEDY = {"prompt": "The capital of France is", "temperature": 0}
QUESTION = [{"role": "user", "content": "Say hello."}]


@pytest.fixture(scope="module")
def http(url: str) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=url, timeout=60) as client:
        yield client


def streamed(http: httpx.Client, path: str, **body: Any) -> list[dict[str, Any]]:
    lines = http.post(path, json=body | {"stream": True}).raise_for_status().text.splitlines()
    return [json.loads(line[6:]) for line in lines if line.startswith("data: {")]


def test_the_context_length_and_the_template_are_found(http: httpx.Client) -> None:
    props = http.get("/props").json()
    (card,) = (one for one in http.get("/models").json()["data"] if one["id"] == MODEL)
    assert props["default_generation_settings"]["n_ctx"] == card["meta"]["n_ctx"] == 512
    assert (props["eos_token"], "<|im_start|>" in props["chat_template"]) == ("<|im_end|>", True)
    assert http.get("/props", params={"model": "absent"}).json()["error"]["code"] == 404


def test_a_completion_is_the_same_in_every_form(http: httpx.Client) -> None:
    whole = http.post("/completion", json=GREEDY | {"n_predict": 4, "return_tokens": True}).json()
    assert "Paris" in whole["content"]
    *chunks, last = streamed(http, "/completions", **GREEDY, n_predict=4, n_probs=2)
    assert "".join(one["content"] for one in chunks) == whole["content"]
    scored = [each["id"] for one in chunks for each in one.get("completion_probabilities", ())]
    assert scored == [token for one in chunks for token in one["tokens"]] == whole["tokens"]
    assert (last["stop"], last["stop_type"], last["tokens_predicted"]) == (True, "limit", 4)
    openais = http.post("/completions", json=GREEDY | {"model": MODEL, "max_tokens": 4}).json()
    assert openais["choices"][0]["text"] == whole["content"]
    banned = http.post(
        "/completion", json=GREEDY | {"n_predict": 2, "logit_bias": [[" Paris", False]]}
    )
    assert "Paris" not in banned.json()["content"]


def test_a_prompt_can_be_cached_without_an_answer(http: httpx.Client) -> None:
    body = {"prompt": "One two three. " * 40, "n_predict": 0}
    first, second = (http.post("/completion", json=body).json() for _ in range(2))
    assert (first["content"], first["tokens_predicted"]) == ("", 0)
    assert second["tokens_cached"] >= 128


def test_an_editor_warms_a_chat_up_and_names_its_samplers(http: httpx.Client) -> None:
    path, chat = "/v1/chat/completions", {"messages": [{"role": "user", "content": "Fix: " * 40}]}
    warm = http.post(path, json=chat | {"samplers": [], "n_predict": 0}).json()
    assert (warm["choices"][0]["message"]["content"], warm["usage"]["completion_tokens"]) == ("", 0)
    edit = {"samplers": ["min_p", "temperature"], "min_p": 0.1, "temperature": 0.1, "n_predict": 1}
    answer = http.post(path, json=chat | edit | {"x_coeld": {"strict": True}}).json()
    assert answer["timings"]["cache_n"] >= 64


def test_a_rendered_prompt_gives_the_chats_answer(http: httpx.Client) -> None:
    def rendered(*more: dict, **fields: Any) -> str:
        body = {"messages": [*QUESTION, *more], **fields}
        return http.post("/apply-template", json=body).json()["prompt"]

    options = {"temperature": 0, "max_tokens": 4}
    chat = http.post("/v1/chat/completions", json={"messages": QUESTION} | options).json()
    plain = http.post("/completion", json={"prompt": rendered()} | options).json()
    assert plain["content"] == chat["choices"][0]["message"]["content"]
    assert rendered(add_generation_prompt=False) + "<|im_start|>assistant\n" == rendered()
    assert rendered({"role": "assistant", "content": "Hel"}) == rendered() + "Hel"
    assert "a<|im_end|>b" in rendered({"role": "user", "content": "a<|im_end|>b"})


def test_pieces_spell_the_text(http: httpx.Client) -> None:
    body = {"content": "A \u5abd<|im_end|>" * 400, "with_pieces": True}
    special, plain = (
        [one["piece"] for one in http.post("/tokenize", json=body | more).json()["tokens"]]
        for more in ({}, {"parse_special": False})
    )
    for pieces in special, plain:
        data = b"".join(one.encode() if isinstance(one, str) else bytes(one) for one in pieces)
        assert data.decode() == body["content"]
    assert ("<|im_end|>" in special, "<|im_end|>" in plain) == (True, False)


def test_errors_have_llamacpps_form(http: httpx.Client) -> None:
    error = http.post("/completion", json={"prompt": "word " * 600}).json()["error"]
    assert (error["code"], error["type"], error["n_ctx"]) == (400, "exceed_context_size_error", 512)
    error = http.post("/infill", json={"input_prefix": "a", "input_suffix": ""}).json()["error"]
    assert "has no fill-in-the-middle tokens" in error["message"]


def test_only_the_health_check_needs_no_key(http: httpx.Client) -> None:
    remote = {"X-Forwarded-For": "192.0.2.1"}
    for path in "/health", "/v1/health":
        assert http.get(path, headers=remote).json() == {"status": "ok"}
    assert http.get("/props", headers=remote).json()["error"]["type"] == "authentication_error"
    for path in "/completion", "/completions", "/infill", "/apply-template":
        assert http.post(path, json=GREEDY, headers=remote).status_code == 401


def test_each_chunk_of_a_chat_has_the_log_probabilities_of_its_text(http: httpx.Client) -> None:
    options = {"max_tokens": 4, "logprobs": True, "temperature": 0}
    chunks = streamed(http, "/v1/chat/completions", messages=QUESTION, **options)
    texts = [one["choices"][0] for one in chunks if one["choices"][0]["delta"].get("content")]
    tokens = ([bytes(each["bytes"]) for each in one["logprobs"]["content"]] for one in texts)
    spelled = [b"".join(some).decode(errors="replace") for some in tokens]
    assert spelled == [one["delta"]["content"] for one in texts] != []
