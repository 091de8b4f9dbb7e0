"""llama.cpp's requests become the common one, and its clients get the fields that they read."""

import json
from typing import Any

import pytest

from coeld.agent.api.llamacpp.answer import NativeCompletion
from coeld.agent.api.llamacpp.combined import CombinedCompletion
from coeld.agent.api.llamacpp.request import parse_completion, parse_infill
from coeld.errors import BadRequest, EngineGone
from coeld.wire.requests import Admitted, GenerationRequest, Logprob, SourceFile, TextDelta
from tests.harness.api_answers import DONE

CHAIN = [
    "penalties",
    "dry",
    "top_n_sigma",
    "top_k",
    "typ_p",
    "top_p",
    "min_p",
    "xtc",
    "temperature",
]


def ask(**fields: Any) -> GenerationRequest:
    return parse_completion({"prompt": "Once"} | fields)[0].asks[0]


def begun(**fields: Any) -> NativeCompletion:
    exchange = NativeCompletion(*parse_completion({"prompt": "Once"} | fields))
    exchange.asks = exchange.parsed.asks
    exchange.begin("1", 0, "tiny")
    return exchange


@pytest.mark.parametrize(
    ("given", "prompts"),
    [
        ("a", ["a"]),
        ([1, 2], [(1, 2)]),
        ([1, "a", 2], [(1, "a", 2)]),
        ({"prompt_string": "a"}, ["a"]),
        (["a", [1, "b"], {"prompt_string": "c"}], ["a", (1, "b"), "c"]),
    ],
)
def test_a_prompt_has_many_forms(given: Any, prompts: list) -> None:
    parsed, _ = parse_completion({"prompt": given, "n_cmpl": 2, "seed": 5})
    assert [(one.prompt, one.seed) for one in parsed.asks] == [
        (p, s) for p in prompts for s in (5, 6)
    ]


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"prompt": []}, "prompt"),
        ({"prompt": [1, [2]]}, "prompt"),
        ({"prompt": [2**70]}, "prompt"),
        ({"prompt": {"prompt_string": "a", "multimodal_data": ["AA=="]}}, "prompt.multimodal_data"),
        ({"post_sampling_probs": True}, "post_sampling_probs"),
        ({"lora": [{"id": 0, "scale": 0.5}]}, "lora"),
        ({"dry_multiplier": 0.8, "samplers": CHAIN}, "dry_multiplier"),
        ({"samplers": ["min_p", "top_k"]}, "samplers"),
        ({"samplers": ["novel"]}, "samplers"),
        ({"n_probs": 21}, "n_probs"),
        ({"samplers": [1]}, "samplers"),
        ({"samplers": "x" * 65}, "samplers"),
        ({"samplers": ["dry"] * 65}, "samplers"),
        ({"logit_bias": [[1, True]]}, "logit_bias"),
    ],
)
def test_what_cannot_be_honoured_is_refused_by_name(fields: dict, param: str) -> None:
    with pytest.raises(BadRequest) as caught:
        ask(**fields)
    assert caught.value.param == param


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, {"temperature_last": True, "max_tokens": None, "top_k": None}),
        ({"reasoning_budget_tokens": 5}, {"ignored_fields": ("reasoning_budget_tokens",)}),
        ({"ignore_eos": True}, {"bans_eos": True}),
        ({"n_predict": 0}, {"max_tokens": 0}),
        ({"n_predict": -1, "max_tokens": 5}, {"max_tokens": None}),
        ({"seed": 2**32 - 1, "top_k": -1}, {"seed": None, "top_k": 0}),
        ({"samplers": CHAIN, "top_k": 7}, {"temperature_last": True, "top_k": 7}),
        ({"samplers": "tkp"}, {"temperature_last": False, "min_p": 0, "top_p": None}),
        ({"samplers": ["min_p", "top_k"], "top_k": 0}, {"temperature": 1, "top_p": 1}),
        ({"samplers": ["top_k"], "repeat_penalty": 1.3}, {"repetition_penalty": 1}),
        ({"logit_bias": [[5, False], ["a", 2]]}, {"logit_bias": {5: -100}, "text_bias": {"a": 2}}),
        ({"logit_bias": {"5": 1, " a": -1}}, {"logit_bias": {5: 1}, "text_bias": {" a": -1}}),
        ({"n_probs": 3, "id_slot": 0}, {"logprobs": 3, "ignored_fields": ("id_slot",)}),
    ],
)
def test_options_mean_what_they_do_in_llamacpp(fields: dict, expected: dict) -> None:
    assert {name: getattr(ask(**fields), name) for name in expected} == expected


def test_an_editors_request_fills_in_the_middle() -> None:
    body = {"input_prefix": "def f():\n", "prompt": "  return", "input_suffix": "", "n_indent": 2}
    body |= {"input_extra": [{"text": "x", "filename": "a.py", "time": 1}], "t_max_predict_ms": 500}
    (found,) = parse_infill(body | {"samplers": ["top_k", "top_p", "infill"]})[0].asks
    assert (found.prompt, found.files) == ("def f():\n  return", (SourceFile("x", "a.py"),))
    assert (found.fills_middle, found.indent_min, found.decode_s_max) == (True, 2, 0.5)
    assert (found.temperature, "samplers.infill" in found.ignored_fields) == (0, True)


def test_a_stream_has_each_text_with_its_tokens_and_ends_with_the_result() -> None:
    exchange = begun(stream=True, n_probs=1, n_predict=9)
    score = Logprob("a", -1.0, (97,), (Logprob("b", -0.5, (98,), id=8),), id=7)
    said = Admitted(12, {"top_k": 40.0}), TextDelta("a\n", (score,), (7,)), DONE
    data = b"".join(map(exchange.take, said)) + exchange.end()
    text, last = (json.loads(line[6:]) for line in data.splitlines() if line)
    assert (text["content"], text["tokens"], text["stop"]) == ("a\n", [7], False)
    assert text["completion_probabilities"][0]["top_logprobs"][0]["id"] == 8
    assert (last["content"], last["stop"], last["stop_type"]) == ("", True, "eos")
    assert (last["has_new_line"], last["tokens_evaluated"]) == (True, 12)
    assert last["generation_settings"].items() >= {"n_predict": 9, "top_k": 40}.items()
    assert json.loads(exchange.alive()[6:]).items() >= {"content": "", "stop": False}.items()
    assert json.loads(exchange.broken(EngineGone("Gone."))[6:])["error"]["code"] == 503


def test_several_answers_are_a_list_of_the_fields_asked_for() -> None:
    exchange = begun(n=2, response_fields=["content", "timings/predicted_n", "content/none"])
    for text in "ab":
        for said in Admitted(12), TextDelta(text), DONE:
            exchange.take(said)
    assert exchange.whole() == [{"content": text, "timings/predicted_n": 3} for text in "ab"]


def combined(**fields: Any) -> tuple[CombinedCompletion, bytes]:
    exchange = CombinedCompletion(json.dumps({"prompt": "Once", "n": 2} | fields).encode())
    exchange.asks = exchange.parsed.asks
    exchange.begin("1", 0, "tiny")
    said = [one for text in "ab" for one in (Admitted(12), TextDelta(text), DONE)]
    return exchange, exchange.alive() + b"".join(map(exchange.take, said)) + exchange.end()


@pytest.mark.parametrize(
    ("fields", "is_openai"),
    [
        ({}, True),
        ({"top_k": 5, "n_predict": None}, True),
        ({"model": "tiny", "cache_prompt": True}, True),
        ({"model": "tiny", "n_predict": 3}, False),
        ({"cache_prompt": True, "echo": True}, False),
        ({"prompt": [1, "a"], "n_predict": 3}, False),
    ],
)
def test_completions_has_both_formats_and_the_body_decides_conflicts(fields, is_openai) -> None:
    whole = combined(**fields)[0].whole()
    results = [whole] if is_openai else whole
    assert [choice["text"] for one in results for choice in one["choices"]] == ["a", "b"]
    data = combined(**fields, stream=True)[1]
    assert data.endswith(b"[DONE]\n\n") == is_openai
    chunks = [json.loads(line[6:]) for line in data.splitlines() if line.startswith(b"data: {")]
    assert [one["content"] for one in chunks] == ["", "a", "", "b", ""]
    for one in *results, *chunks:
        assert one["choices"][0].items() >= {"text": one["content"], "index": one["index"]}.items()
