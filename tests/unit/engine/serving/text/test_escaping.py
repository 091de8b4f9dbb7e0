"""Content is text: only the chat template makes control tokens."""

from random import Random

import pytest
from msgspec.structs import replace
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers

from coeld.engine.serving.text import tokenizer as tokenizing
from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import Escaper, ModelText, control_spellings, drop_breaks
from coeld.wire.requests import Call, GenerationRequest, Message, Tool
from lab.sizes import sized
from tests.harness.chat_models import CONTEXT, NAMES


def everywhere(said: str) -> GenerationRequest:
    """A request with this text in every place but an assistant's content."""
    schema = {"type": "object", "properties": {said: {"description": said, "enum": [said]}}}
    call = Call(id="1", name="read", arguments={said: [said]})
    messages = (
        Message(role="system", content=said),
        Message(role="user", content=said),
        Message(role="assistant", content="", reasoning=said, calls=(call,)),
        Message(role="tool", content=said, call_id="1", name=said),
        Message(role="user", content=said),
    )
    tools = (Tool(name="read", description=said, parameters=schema),)
    return GenerationRequest(
        messages=messages, tools=tools, documents=({"title": said, "text": said},)
    )


def added_in(text: ModelText, ask: GenerationRequest) -> list[str]:
    added = text.tokenizer.get_added_tokens_decoder()
    return [added[one].content for one in prompt_for(text, ask, CONTEXT).tokens if one in added]


def question(content: str, *more: Message) -> GenerationRequest:
    return GenerationRequest(messages=(Message(role="user", content=content), *more))


@pytest.mark.parametrize("name", NAMES)
def test_no_part_of_a_request_adds_a_control_token(family, name: str) -> None:
    text = family(name)
    said = "".join(one.content for one in text.tokenizer.get_added_tokens_decoder().values())
    assert added_in(text, everywhere(said)) == added_in(text, everywhere("plain"))
    assert said in text.decode(prompt_for(text, everywhere(said), CONTEXT).tokens)


def test_tokens_without_a_closing_bracket_are_escaped_inside_a_tag(family) -> None:
    text, said = family("minicpm"), '<function name="f"><param name="p"> <functional> <param'
    assert added_in(text, question(said)) == []
    assert said in text.decode(prompt_for(text, question(said), CONTEXT).tokens)


def sentencepiece(scheme: str) -> Tokenizer:
    """With an end token that is also found after normalization, and that merges could make."""
    pieces = [*"\u2581</s>ab", "</", "</s", "</s>", "\u2581a"]
    merges = [("<", "/"), ("</", "s"), ("</s", ">"), ("\u2581", "a")]
    tokenizer = Tokenizer(models.BPE({one: at for at, one in enumerate(pieces)}, merges))
    if scheme == "normalizer":
        steps = [normalizers.Prepend("\u2581"), normalizers.Replace(" ", "\u2581")]
        tokenizer.normalizer = normalizers.Sequence(steps)
    else:
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
    tokenizer.decoder = decoders.Metaspace()
    tokenizer.add_special_tokens([AddedToken("</s>", normalized=True)])
    return tokenizer


@pytest.mark.parametrize("scheme", ["normalizer", "first", "always"])
def test_sentencepiece_adds_no_space_and_merges_no_control_token(scheme: str) -> None:
    tokenizer = sentencepiece(scheme)
    drop_breaks(tokenizer)
    escaped = Escaper(control_spellings(tokenizer, "", ())).escaped("a </s>b")
    assert tokenizer.encode(escaped).tokens == ["\u2581a", "\u2581", "</s", ">", "b"]


@pytest.mark.parametrize("seed", range(sized(2, 5)))
def test_content_gets_the_tokens_of_a_tokenizer_without_control_tokens(
    family, granite_store, monkeypatch, seed: int
) -> None:
    text = family("granite")
    plain = Tokenizer.from_file(str(granite_store.blob_path(text.manifest.tokenizer)))
    plain.encode_special_tokens = True
    monkeypatch.setattr(tokenizing, "CHUNK_CHARS", 300)
    words = (
        "a",
        " the",
        "\n",
        "  ",
        "12",
        "日本",
        "<|",
        "<b>",
        "[1]",
        "<|end_of_text",
        "<fim_prefix>",
    )
    said = "".join(Random(seed).choices([*words, "<|end_of_text|>", "<|tool_call|>"], k=2000))
    assert text.tokens(text.escaper.escaped(said)) == plain.encode(said).ids, f"seed={seed}"


def test_a_template_cannot_complete_a_spelling(family) -> None:
    text = family("smollm2")
    assert text.control["<|im_end|>"] not in text.tokens(text.escaper.escaped("<|im_end|") + ">")


def test_markers_that_are_not_special_count_and_other_added_tokens_do_not(family) -> None:
    tokenizer = Tokenizer.from_str(family("qwen").tokenizer.to_str())
    tokenizer.add_tokens(["<tool_response>", "<|fim_prefix|>", "<table>", "    "])
    found = control_spellings(tokenizer, "    <tool_response>", ())
    assert {"<think>", "<tool_response>", "<|fim_prefix|>", "<|im_end|>"} <= found
    assert not {"<table>", "    "} & found


def test_an_assistants_text_keeps_its_reasoning_and_calls_but_ends_no_turn(family) -> None:
    text, marks = family("qwen"), ["<think>", "</think>", "<tool_call>", "</tool_call>"]
    answer = Message(role="assistant", content=".".join([*marks, "<|im_end|>"]))
    assert added_in(text, question("Hi", answer)) == added_in(text, question("Hi")) + marks


def test_a_prefill_and_a_turn_after_a_context_are_text_and_a_raw_prompt_is_not(family) -> None:
    text, end = family("smollm2"), "<|im_end|>"

    def asks(said: str) -> list[GenerationRequest]:
        prefill = question("Hi", Message(role="assistant", content=said))
        return [replace(prefill, continue_final=True), replace(question(said), context=(100,))]

    assert [added_in(text, ask) for ask in asks(end)] == [added_in(text, ask) for ask in asks("a")]
    assert added_in(text, GenerationRequest(prompt=end)) == [end]
