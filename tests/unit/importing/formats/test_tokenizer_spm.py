"""The sentencepiece vocabulary of GGUF files against sentencepiece itself, trained here."""

import io
import json
import random
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sentencepiece
from tokenizers import AddedToken, Tokenizer
from tokenizers.decoders import DecodeStream

from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadModelFile
from coeld.importing.formats.gguf_vocabulary import read_vocabulary
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest, Message
from lab.sizes import sized
from tests.harness.chat_models import derived

TEXT = Path(__file__).parents[3] / "golden/text.txt"
VOCAB = 900
NORMAL, UNKNOWN, CONTROL, BYTE = 1, 2, 3, 6


@cache
def train(prefix: bool) -> sentencepiece.SentencePieceProcessor:
    """As Llama's: byte pairs, bytes for unknown characters, text not normalised."""
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(TEXT.read_text().splitlines()),
        model_writer=model,
        model_type="bpe",
        vocab_size=VOCAB,
        byte_fallback=True,
        normalization_rule_name="identity",
        remove_extra_whitespaces=False,
        add_dummy_prefix=prefix,
        split_digits=True,
        minloglevel=2,
    )
    return sentencepiece.SentencePieceProcessor(model_proto=model.getvalue())


def as_gguf(model: sentencepiece.SentencePieceProcessor, **changes: Any) -> Any:
    """What a GGUF file of it says."""
    ids = range(model.get_piece_size())

    def kind(index: int) -> int:
        if model.is_control(index):
            return CONTROL
        return UNKNOWN if model.is_unknown(index) else BYTE if model.is_byte(index) else NORMAL

    keys = {
        "model": "llama",
        "tokens": [model.id_to_piece(index) for index in ids],
        "scores": [model.get_score(index) for index in ids],
        "token_type": [kind(index) for index in ids],
        "bos_token_id": model.bos_id(),
        "eos_token_id": model.eos_id(),
    }
    config = {f"tokenizer.ggml.{key}": value for key, value in (keys | changes).items()}
    return SimpleNamespace(config=config, source="m.gguf")


@pytest.fixture(scope="module", params=[True, False], ids=["prefix", "bare"])
def both(request) -> tuple[sentencepiece.SentencePieceProcessor, Tokenizer]:
    model = train(prefix=request.param)
    found = read_vocabulary(as_gguf(model, add_space_prefix=request.param), VOCAB)
    return model, Tokenizer.from_str(found.json.decode())


def texts(seed: int) -> list[str]:
    """The texts are pieces of the corpus, its words in any order, letters, any characters."""
    rng, corpus = random.Random(seed), TEXT.read_text()
    words = corpus.split()
    start = rng.randrange(len(corpus))
    return [
        corpus[start : start + rng.randrange(300)],
        " ".join(rng.choices(words, k=12)),
        "".join(rng.choices("aabeeinorst  ", k=40)),
        "".join(rng.choices(words, k=6)) + "   \n\t" + rng.choice(words),
        "".join(
            chr(rng.choice([rng.randrange(1, 128), rng.randrange(160, 0xD800)])) for _ in "x" * 20
        ),
        "naïve 日本語 🙂 ½ ٣",
    ]


@pytest.mark.parametrize("seed", range(sized(10, 50)))
def test_texts_become_the_tokens_of_sentencepiece_and_then_the_text_again(both, seed: int) -> None:
    model, tokenizer = both
    for text in texts(seed):
        if "\u2581" in text:
            continue
        ids = tokenizer.encode(text, add_special_tokens=False).ids
        assert ids == model.encode(text), f"seed={seed} {text!r}"
        assert tokenizer.decode(ids) == text, f"seed={seed} {text!r}"
        stream = DecodeStream()
        pieces = [stream.step(tokenizer, index) or "" for index in ids]
        assert "".join(pieces) in (text, text.removeprefix(" "), " " + text)


def test_what_the_manifest_says_about_tokens() -> None:
    found = read_vocabulary(as_gguf(train(prefix=True)), VOCAB)
    assert (found.bos_token, found.eos_tokens, found.add_bos) == (1, (2,), True)
    tokenizer = Tokenizer.from_str(found.json.decode())
    assert tokenizer.encode("a</s>b").tokens == ["▁a", "</s>", "▁b"]
    assert tokenizer.decode(tokenizer.encode("a</s>").ids) == "a"


def test_tokens_that_a_file_does_not_name_are_the_usual_ones() -> None:
    file = as_gguf(train(prefix=True))
    del file.config["tokenizer.ggml.bos_token_id"], file.config["tokenizer.ggml.eos_token_id"]
    found = read_vocabulary(file, VOCAB)
    assert (found.bos_token, found.eos_tokens, found.add_bos) == (1, (2,), True)


@pytest.mark.parametrize(
    "scores", [None, [], [0.0] * (VOCAB - 1), [float("nan")] * VOCAB, ["0"] * VOCAB, 7]
)
def test_scores_that_are_none_are_refused(scores: Any) -> None:
    with pytest.raises(BadModelFile, match=r"tokenizer\.ggml\.scores"):
        read_vocabulary(as_gguf(train(prefix=True), scores=scores), VOCAB)


def test_without_all_bytes_unknown_characters_become_the_unknown_token() -> None:
    file = as_gguf(train(prefix=True))
    tokens = file.config["tokenizer.ggml.tokens"]
    file.config["tokenizer.ggml.tokens"] = [
        f"<gone {index}>" if token.startswith("<0x") else token
        for index, token in enumerate(tokens)
    ]
    found = json.loads(read_vocabulary(file, VOCAB).json)
    assert found["model"]["byte_fallback"] is False
    assert "<unk>" in Tokenizer.from_str(json.dumps(found)).encode("日本").tokens


def test_gemma_4_has_merges_no_first_space_and_three_ends() -> None:
    pieces = ["a", "b", "\u2581", "\n", "\u2581a", "ab", "\n\n", "</s>"]
    marks = {"<bos>": 3, "<eos>": 3, "<turn|>": 3, "<|tool_response>": 4, '<|"|>': 4}
    tokens = [*marks, *pieces, *(f"<0x{byte:02X}>" for byte in range(256))]
    keys = {
        "model": "gemma4",
        "tokens": tokens,
        "token_type": [*marks.values(), *[NORMAL] * len(pieces), *[BYTE] * 256],
        "merges": ["\n \n", "a b", "\u2581 a"],
        "bos_token_id": 0,
        "eos_token_id": 1,
        "add_bos_token": False,
    }
    file = SimpleNamespace(config={f"tokenizer.ggml.{k}": v for k, v in keys.items()}, source="g")
    found = read_vocabulary(file, len(tokens))
    assert (found.eos_tokens, found.add_bos) == ((1, 2, 3), True)
    tokenizer = Tokenizer.from_str(found.json.decode())
    encoded = tokenizer.encode('a a ab\n\n<|"|>é')
    assert encoded.tokens == ["a", "▁a", "▁", "ab", "\n\n", '<|"|>', "<0xC3>", "<0xA9>"]
    assert tokenizer.decode(encoded.ids) == "a a ab\n\né"


def test_mistrals_prompt_has_one_space_after_a_control_token(tiny, tiny_store, tmp_path) -> None:
    model, store, base = train(prefix=True), Store(tmp_path), ModelText(tiny, tiny_store)
    base.tokenizer = Tokenizer.from_str(read_vocabulary(as_gguf(model), VOCAB).json.decode())
    added = [AddedToken(mark, special=True, normalized=False) for mark in ("[INST]", "[/INST]")]
    text = derived(base, store, "[INST] {{ messages[0].content }}[/INST]", added)
    prompt = prompt_of(text, GenerationRequest(messages=(Message(role="user", content="the sea"),)))
    assert text.tokens(prompt) == [VOCAB, *model.encode("the sea"), VOCAB + 1]
