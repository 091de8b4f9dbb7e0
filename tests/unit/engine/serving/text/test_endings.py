"""What ends an answer: end tokens and the repetition guard."""

import json
from copy import copy

import pytest
from msgspec.structs import replace
from tokenizers import Tokenizer

from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.store.capabilities import can_insert
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Tool
from tests.harness.chat_models import CONTEXT, derived, scripted
from tests.harness.chat_requests import ASK, formed

FIM = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|fim_pad|>"]


def zeros(**bounds: int) -> dict:
    return {"type": "array", "items": {"type": "integer"}, **bounds}


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (zeros(minItems=350, maxItems=350), [0] * 350),
        (zeros(maxItems=500), [0] * 400),
        *((zeros(minItems=count), [0] * (count + 20)) for count in (350, 388)),
        ({"type": "array", "items": zeros(maxItems=24), "maxItems": 16}, [[0] * 24] * 16),
        ({"type": "string", "maxLength": 2200}, "a " * 1100),
    ],
)
def test_a_repetition_that_a_schema_bounds_is_finished(family, schema: dict, value) -> None:
    heard = scripted(family("granite"), formed(schema), json.dumps(value))
    assert (json.loads(heard.text), heard.reason, heard.done["repeats"]) == (value, "stop", False)


def test_a_call_with_bounded_arguments_is_delivered(family) -> None:
    tool = Tool(name="f", parameters={"properties": {"slots": zeros(maxItems=350)}})
    call = json.dumps({"name": "f", "arguments": {"slots": [0] * 350}})
    heard = scripted(family("granite"), replace(ASK, tools=(tool,)), f"<tool_call>{call}")
    assert heard.calls == [("f", {"slots": [0] * 350})]


@pytest.mark.parametrize(
    ("ask", "value"),
    [
        (ASK, [0] * 350),
        (formed(zeros()), [0] * 350),
        (formed(zeros(minItems=350)), [0] * 460),
        (formed({"type": "array", "items": zeros(maxItems=4)}), [[0] * 4] * 100),
    ],
)
def test_an_unbounded_repetition_is_ended_unless_the_guard_is_off(
    family, ask: GenerationRequest, value
) -> None:
    heard = scripted(family("granite"), ask, json.dumps(value))
    assert (heard.reason, heard.done["repeats"]) == ("length", True)
    heard = scripted(family("granite"), replace(ask, repetition_guard=False), json.dumps(value))
    assert (json.loads(heard.text), heard.reason) == (value, "stop")


def test_json_that_a_stop_token_interrupts_counts_as_cut_off(family) -> None:
    text = family("smollm2")
    tokens = [one for piece in ("[", "1", "]") for one in text.tokens(piece)]
    for stop, reason in (tokens[-1], "length"), (*text.tokens("x"), "stop"):
        assert (
            scripted(text, replace(formed(zeros()), stop_token_ids=(stop,)), tokens).reason
            == reason
        )


def test_a_request_adds_end_tokens_or_ignores_the_models(family) -> None:
    text = family("smollm2")
    a, b = text.tokens("a b")
    assert scripted(text, replace(ASK, stop_token_ids=(b,)), [a, b, a]).text == "a"
    ask = replace(ASK, ignore_eos=True, max_tokens=3)
    assert scripted(text, ask, [a, text.eos_tokens[0], b]).text == "a b"


def test_gemmas_eos_ends_an_answer_although_it_is_an_ordinary_token(
    tiny, tiny_store, tmp_path
) -> None:
    base, store = ModelText(tiny, tiny_store), Store(tmp_path)
    source = json.loads(base.tokenizer.to_str())
    source["model"]["vocab"]["<eos>"] = eos = base.tokenizer.get_vocab_size()
    ordinary = copy(base)
    ordinary.tokenizer = Tokenizer.from_str(json.dumps(source))
    text = derived(ordinary, store, base.written, ["<turn|>"])
    for ask in ASK, replace(ASK, tools=(Tool(name="f"),)):
        assert scripted(text, ask, [*text.tokens("Yes."), eos, *text.tokens("No.")]).text == "Yes."


def test_a_suffix_is_text_between_the_markers_and_padding_ends_the_middle(family, tmp_path) -> None:
    text = derived(family("qwen"), Store(tmp_path), "", FIM)
    ask = GenerationRequest(prompt="a <|fim_middle|>", suffix="z")
    tokens = prompt_for(text, ask, CONTEXT).tokens
    assert text.decode(tokens) == "<|fim_prefix|>a <|fim_middle|><|fim_suffix|>z<|fim_middle|>"
    assert [one for one in tokens if one in text.ids_of(FIM)] == text.ids_of(FIM[:3])
    assert scripted(text, ask, "b<|fim_pad|>c").text == "b"
    with pytest.raises(BadRequest, match="no fill-in-the-middle tokens"):
        prompt_for(family("smollm2"), ask, CONTEXT)
    assert can_insert(text.tokenizer.to_str().encode())
    assert not can_insert(family("smollm2").tokenizer.to_str().encode())
