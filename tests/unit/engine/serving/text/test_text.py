"""Streaming text: what the user sees is what the tokens say, minus the stop string."""

import sys
import threading
from copy import copy
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers

from coeld.engine.serving.text import tokenizer as tokenizing
from coeld.engine.serving.text.dialects import Expected
from coeld.engine.serving.text.output_parser import OutputParser, OutputPiece, overlap
from coeld.engine.serving.text.prompts import prompt_for, prompt_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.store.chat_template import compile_template
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message
from lab.sizes import sized
from tests.harness.chat_models import CONTEXT, turns


@pytest.fixture(scope="module")
def text(tiny, tiny_store) -> ModelText:
    return ModelText(tiny, tiny_store)


def shown(
    text: ModelText, tokens: list[int], stop: list[str], prompt: list[int] | None = None
) -> tuple[str, bool]:
    """What is text of it, as an answer or, with a prompt, as its continuation."""
    reader = OutputParser(Expected(text.dialect, tokens=text.marks)) if prompt is None else None
    stream, found = text.stream(stop, reader, prompt or ()), []
    for token in tokens:
        pieces, stopped = stream.push(token)
        found += pieces
        if stopped:
            return written(found), True
    return written(found + stream.finish().pieces), stream.stopped_by is not None


def written(pieces: list[OutputPiece]) -> str:
    return "".join(said.text for said in pieces if said.kind == "text")


def encode_chat(text: ModelText, messages: list[Message]) -> list[int]:
    return text.tokens(prompt_of(text, GenerationRequest(messages=tuple(messages))))


@pytest.mark.parametrize("seed", range(sized(10, 60)))
def test_streamed_text_equals_the_whole_cut_at_the_first_stop(text, seed: int) -> None:
    rng = Random(seed)
    words = ["the", " other", "日本", "é", "\n", "aab", "ab", " ", "🎉", "12"]
    whole = "".join(rng.choice(words) for _ in range(30))
    stop = [rng.choice(["ab\n", "日", "12 ", "aabab", "zzz", "\n\n"]) for _ in range(2)]
    at = min((whole.find(s) for s in stop if s in whole), default=None)
    expected = whole if at is None else whole[:at]
    assert shown(text, text.encode(whole), stop) == (expected, at is not None), f"seed={seed}"


def test_no_half_character_is_ever_shown(text) -> None:
    stream = text.stream()
    pieces = [written(stream.push(token)[0]) for token in text.encode("🎉")]
    assert pieces[:-1] == [""] * (len(pieces) - 1)
    assert pieces[-1] == "🎉"


def test_the_overlap_is_the_longest_end_that_may_become_a_stop() -> None:
    assert overlap("abcab", ["abx", "cabz"]) == 3
    assert overlap("abc", ["x"]) == 0
    assert overlap("aaa", ["aaaa"]) == 3


SPECIAL = ("<|start|>", "<|channel|>", "<|message|>", "<|end|>", "<|return|>", "<|constrain|>")
THOUGHT = "<|channel|>analysis<|message|>The user greets. Stop?<|end|>"
TURN = "<|start|>assistant<|channel|>"


@pytest.fixture(scope="module")
def harmony(text, tiny, tmp_path_factory) -> ModelText:
    """This model speaks in channels."""
    tokenizer = Tokenizer.from_str(text.tokenizer.to_str())
    tokenizer.add_special_tokens([AddedToken(name, special=True) for name in SPECIAL])
    return text_of(tokenizer, tiny, tmp_path_factory.mktemp("harmony"))


def text_of(tokenizer: Tokenizer, tiny: Manifest, folder: Path) -> ModelText:
    """The tiny model's, with another tokenizer."""
    store, source = Store(folder), tokenizer.to_str().encode()
    with store.lock():
        ref = store.put(source)
    return ModelText(replace(tiny, tokenizer=ref, chat_template=None), store)


@pytest.mark.parametrize(
    ("said", "answer"),
    [
        (f"{THOUGHT}{TURN}final<|message|>Hello!", "Hello!"),
        (f"{THOUGHT}{TURN}final <|constrain|>json<|message|>{{}}<|return|>", "{}"),
        (f"{THOUGHT}{TURN}commentary to=functions.f <|constrain|>json<|message|>{{}}", ""),
        ("<|channel|>final<|message|>a<|end|>" + TURN + "final<|message|>b", "ab"),
        (f"<|channel|>finally<|message|>a<|end|>{TURN}final<|message|>b", "b"),
        (THOUGHT[:-15], ""),
        (f"{THOUGHT}{TURN}fin", ""),
        ("Hello!", "Hello!"),
        ("", ""),
    ],
)
def test_of_what_is_said_in_channels_only_the_final_one_is_shown(harmony, said, answer) -> None:
    assert shown(harmony, harmony.encode(said), ["Stop"]) == (answer, False)


def test_a_stop_text_counts_in_the_answer_alone(harmony) -> None:
    said = harmony.encode(f"{THOUGHT}{TURN}final<|message|>Yes. Stop? No.")
    assert shown(harmony, said, ["Stop"]) == ("Yes. ", True)
    assert shown(harmony, said, ["analysis", "user", "final"]) == ("Yes. Stop? No.", False)


def test_what_continues_a_plain_prompt_is_shown_with_its_reasoning(harmony) -> None:
    said = harmony.encode(f"{THOUGHT}{TURN}final")
    raw = "analysisThe user greets. Stop?assistantfinal"
    assert shown(harmony, said, [], harmony.encode("Hi")) == (raw, False)


@pytest.fixture(scope="module")
def sentences(tiny, tmp_path_factory) -> ModelText:
    """With sentencepiece, a text begins with a space that is not shown."""
    tokens = ["<s>", *(f"<0x{byte:02X}>" for byte in range(256)), "\u2581", *"abc", "\u2581a"]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    bpe = models.BPE(vocabulary, [("\u2581", "a")], byte_fallback=True)
    tokenizer = Tokenizer(bpe)
    steps = [normalizers.Prepend("\u2581"), normalizers.Replace(" ", "\u2581")]
    tokenizer.normalizer = normalizers.Sequence(steps)
    parts = [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse()]
    tokenizer.decoder = decoders.Sequence([*parts, decoders.Strip(" ", 1, 0)])
    tokenizer.add_special_tokens([AddedToken("<s>", special=True)])
    return text_of(tokenizer, tiny, tmp_path_factory.mktemp("sentences"))


@pytest.mark.parametrize("prompt", ["a", "b a ", "日本", "<s>", "a<s>", "🎉", "\ufffdb", "   "])
@pytest.mark.parametrize("said", [" a", "  b", "c", "日", "🎉 a", " "])
def test_a_continuation_keeps_its_first_space(sentences, prompt: str, said: str) -> None:
    before, whole = (sentences.encode(text) for text in (prompt, prompt + said))
    if whole[: len(before)] != before:  # the border is within a token
        return
    found, _ = shown(sentences, whole[len(before) :], [], before)
    everything = sentences.tokenizer.decode(whole)
    assert found == everything[len(sentences.tokenizer.decode(before)) :]


def test_an_answer_to_a_conversation_begins_without_a_space(sentences) -> None:
    assert shown(sentences, sentences.encode("a b"), []) == ("a b", False)


BYTES = b"a", "é".encode(), "\ufffd".encode(), "🎉".encode(), b"\xe2", b"\xf0\x9f", b"\x80", b"\xff"


@pytest.mark.parametrize("is_chat", [True, False])
@pytest.mark.parametrize("seed", range(sized(10, 100)))
def test_broken_characters_are_replaced_as_in_utf8(text, sentences, is_chat, seed: int) -> None:
    data = b"".join(Random(seed).choices(BYTES, k=12))
    letters = {byte: letter for letter, byte in tokenizing.BYTE_OF_LETTER.items()}
    for model, spell in (text, letters.get), (sentences, "<0x{:02X}>".format):
        found, _ = shown(model, model.ids_of(map(spell, data)), [], None if is_chat else [])
        assert found == data.decode(errors="replace"), f"seed={seed}"


def test_a_stray_byte_spoils_neither_its_neighbours_nor_a_stop_string(sentences) -> None:
    tokens = sentences.ids_of(["c", "<0xC3>", "<0xA9>", "<0xE2>", "\u2581a", "<0xE2>"])
    assert shown(sentences, tokens, []) == ("cé\ufffd a\ufffd", False)
    assert shown(sentences, tokens, ["a\ufffd"]) == ("cé\ufffd ", True)


def test_a_character_that_a_limit_cuts_off_is_left_out(text) -> None:
    stream = text.stream()
    pieces = [piece for token in text.encode("a 🎉")[:-1] for piece in stream.push(token)[0]]
    assert written(pieces + stream.finish(cut=True).pieces) == "a "


def test_of_text_that_is_far_too_long_only_the_beginning_is_looked_at(text) -> None:
    assert 50 < len(text.encode("the other 12 ab " * 500_000, 50)) < 2 * tokenizing.CHUNK_CHARS


@pytest.mark.parametrize("name", ["granite", "smollm2", "qwen", "sentencepiece"])
def test_chunks_give_the_same_tokens_and_text(family, sentences, monkeypatch, name: str) -> None:
    tokenizer = (sentences if name == "sentencepiece" else family(name)).tokenizer
    monkeypatch.setattr(tokenizing, "CHUNK_CHARS", 300)
    monkeypatch.setattr(tokenizing, "CHUNK_TOKENS", 50)
    words = "a", " the", "'ll", "日本。", "\n\n", "   ", "🎉", "1234", "<|im_end|>", "<|tool_call|>"
    whole = "".join(Random(0).choices([*words, "<s>"], k=5000))
    tokens = tokenizer.encode(whole, add_special_tokens=False).ids
    assert [one for chunk in tokenizing.encoded(tokenizer, whole) for one in chunk] == tokens
    assert "".join(tokenizing.decoded(tokenizer, tokens)) == tokenizer.decode(tokens, False)
    for run in "a" * 3000, "日" * 3000, "a" + " " * 3000:
        chunks = list(tokenizing.encoded(tokenizer, run))
        assert len(chunks) > 4
        assert tokenizer.decode([one for chunk in chunks for one in chunk]) == run


def test_other_threads_run_while_a_text_becomes_tokens(text) -> None:
    """Without forced switches, this thread runs only when the tokenizer releases the GIL."""
    has_run, seen = threading.Event(), []

    def encode() -> None:
        for _ in range(200):
            if not has_run.is_set():
                text.encode("the other " * 2000)
        seen.append(has_run.is_set())

    interval_s, encoding = sys.getswitchinterval(), threading.Thread(target=encode)
    sys.setswitchinterval(600)
    try:
        encoding.start()
        has_run.set()
        encoding.join()
    finally:
        sys.setswitchinterval(interval_s)
    assert seen == [True]


def test_a_conversation_is_rendered_by_the_models_template(text) -> None:
    tokens = encode_chat(text, [Message(role="user", content="hi")])
    assert shown(text, tokens, []) == ("user\nhi\nassistant\n", False)


def test_a_template_is_told_the_end_token_and_that_there_are_no_tools(tiny, tiny_store) -> None:
    text = ModelText(tiny, tiny_store)
    source = "{{ eos_token }}{{ [tools is none, documents is none] }}"
    text.template = text.template.environment.from_string(source)
    assert encode_chat(text, []) == text.encode("<|im_end|>[True, True]")


@pytest.mark.parametrize(
    ("template", "said"),
    [
        ("{{ raise_exception('no system') }}", "no system"),
        ("{{ 1 / (messages | length * 0) }}", "division"),
        ("{% for i in range(200000) %}{% endfor %}", "[Rr]ange"),
        ("{{ (messages[0].content | list).pop(7) }}", "pop"),
        ("{{ messages.__class__.__mro__[1].__subclasses__() }}", "unsafe"),  # the sandbox
    ],
)
def test_messages_the_template_refuses_are_the_callers_mistake(
    tiny, tiny_store, template: str, said: str
) -> None:
    text = ModelText(tiny, tiny_store)
    text.template = text.template.environment.from_string(template)
    with pytest.raises(BadRequest, match=said):
        encode_chat(text, [Message(role="system", content="x")])


def byte_level() -> Tokenizer:
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocab = {piece: at for at, piece in enumerate([*letters, "Ġð", "ĠðŁ"])}
    tokenizer = Tokenizer(models.BPE(vocab, [("Ġ", "ð"), ("Ġð", "Ł")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer


def byte_fallback() -> Tokenizer:
    pieces = [*(f"<0x{byte:02X}>" for byte in range(256)), "▁", "a", "▁a", "é", "\ufffd"]
    vocab = {piece: at for at, piece in enumerate(pieces)}
    tokenizer = Tokenizer(models.BPE(vocab, [("▁", "a")], byte_fallback=True))
    tokenizer.normalizer = normalizers.Replace(" ", "▁")
    steps = decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()
    tokenizer.decoder = decoders.Sequence([*steps, decoders.Strip(" ", 1, 0)])
    return tokenizer


@pytest.mark.parametrize("tokenizer", [byte_level(), byte_fallback()], ids=["BPE", "sentencepiece"])
def test_the_bytes_of_tokens_join_to_those_of_their_text(tokenizer: Tokenizer) -> None:
    tokenizer.add_special_tokens(["<｜é｜>"])
    source = " a 🦔 a<｜é｜>\ufffd漢" + "".join(map(chr, range(0x180)))
    before, tokens = tokenizer.encode("a").ids, tokenizer.encode(source).ids
    found = b"".join(tokenizing.token_bytes(tokenizer, token, before) for token in tokens)
    assert found == source.encode()


@pytest.mark.parametrize("printed", ["", "{{ bos_token }}", "\n {{ bos_token }}"])
def test_a_model_that_wants_a_begin_token_reads_exactly_one(family, printed: str) -> None:
    text = copy(family("mistral"))
    bos, spelling = text.tokenizer.token_to_id("[TOOL_CALLS]"), "[TOOL_CALLS]"
    text.manifest = replace(text.manifest, bos_token=bos, add_bos=True)
    text.template = compile_template(printed + turns())
    asks = [GenerationRequest(prompt=prompt) for prompt in ("Hi", f"{spelling}Hi")]
    asks.append(GenerationRequest(messages=(Message(role="user", content="Hi"),)))
    assert [prompt_for(text, ask, CONTEXT).tokens.count(bos) for ask in asks] == [1, 1, 1]
