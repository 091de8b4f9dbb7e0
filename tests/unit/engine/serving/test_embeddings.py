"""Vectors of texts against a plain forward pass; text to tokens and back."""

import numpy as np
import pytest

from coeld.engine.serving.text.tokenizer import ModelText
from tests.harness.engine import Engine
from tests.reference import gguf_numpy


@pytest.fixture(scope="module")
def engine(tiny_store, tiny):
    made = Engine(tiny_store.root)
    made.hear("ready")
    made.say("open", model="tiny", hash=tiny.hash)
    made.hear("opened")
    made.load(tiny.demand().lots())
    made.hear("loaded")
    yield made
    made.close()


def embed(engine: Engine, *texts: str | list[int], **fields) -> tuple[list[list[float]], dict]:
    engine.say("embed", id="e", texts=texts, **fields)
    vectors = []
    while (said := engine.hear("vector", "vectors_done", "error"))["ev"] == "vector":
        vectors.append(said["vector"])
    return vectors, said


def test_a_vector_is_the_mean_of_the_last_layer(engine, tiny_gguf, tiny, tiny_store) -> None:
    text = "the other cat sat on the mat. " * 6
    tokens = ModelText(tiny, tiny_store).encode(text)
    assert len(tokens) > 128, "more than a chunk"
    reference = gguf_numpy.load(tiny_gguf)
    head = reference.tensors["token_embd.weight"]
    last = np.linalg.lstsq(head, reference.logits(tokens).T, rcond=None)[0].T
    expected = last.mean(0) / np.linalg.norm(last.mean(0))
    (one, same, other), done = embed(engine, text, tokens, "rain")
    assert one == same
    assert np.linalg.norm(one) == pytest.approx(1, abs=1e-5)
    assert np.dot(one, expected) > 0.999
    assert np.dot(one, other) < 0.99
    assert sum(done["tokens"]) == 2 * len(tokens) + len(ModelText(tiny, tiny_store).encode("rain"))


def test_answers_go_on_while_texts_become_vectors(engine) -> None:
    engine.generate("long", max_tokens=60)
    engine.say("embed", id="e", texts=["the cat " * 20] * 10)
    order = []
    while not {"done", "vectors_done"} <= set(order):
        order.append(engine.hear("token", "vector", "done", "vectors_done")["ev"])
    assert "token" in order[order.index("vector") :]


def test_texts_that_are_empty_or_too_long_are_refused(engine) -> None:
    assert embed(engine, "a", "")[1]["param"] == "input[1]"
    assert "input[2] has" in embed(engine, "a", "b", "cat " * 400)[1]["message"]
    assert embed(engine, "cat " * 400)[1]["code"] == "context_length_exceeded"
    assert embed(engine, [10**6])[1]["param"] == "input"


def test_truncate_embeds_the_beginning_of_a_long_text(engine, tiny, tiny_store) -> None:
    long = "the cat " * 400
    fitting = ModelText(tiny, tiny_store).encode(long)[:255]
    (beginning, cut), done = embed(engine, fitting, long, truncate=True)
    assert (cut, done["truncated"], sum(done["tokens"])) == (beginning, [1], 510)


def test_a_cancelled_batch_is_not_computed_further(engine) -> None:
    engine.say("embed", id="gone", texts=["the cat " * 20] * 2000)
    engine.hear("vector")
    engine.say("cancel", id="gone")
    embed(engine, "a")  # behind whatever was already sent
    assert len(embed(engine, *"abcde")[0]) == 5


def test_answers_go_on_while_megabytes_are_tokenized(engine) -> None:
    engine.say("tokenize", id="large", text="the other cat " * 500_000, special=True)
    engine.hear("token_chunk")
    assert engine.answer("small")[1]["id"] == "small", "it ends first"
    engine.say("cancel", id="large")


def chunks(engine: Engine, op: str, **fields) -> list[dict]:
    engine.say(op, id="c", **fields)
    found = []
    while (event := engine.hear("token_chunk", "text_chunk", "chunks_done"))["ev"] != "chunks_done":
        if event["id"] == "c":  # not a late chunk of a cancelled request
            found.append(event)
    return found


def tokens_of(engine: Engine, op: str, **fields) -> list[int]:
    return [token for chunk in chunks(engine, op, **fields) for token in chunk["tokens"]]


def text_of(engine: Engine, tokens: list[int]) -> str:
    return "".join(chunk["text"] for chunk in chunks(engine, "detokenize", tokens=tokens))


def test_text_becomes_tokens_and_text_again(engine, tiny, tiny_store) -> None:
    text = "größer <|im_end|> 🎉"
    tokens = tokens_of(engine, "tokenize", text=text, special=True)
    assert tokens == ModelText(tiny, tiny_store).encode(text)
    assert text_of(engine, tokens) == text
    engine.say("detokenize", id="d", tokens=[-1])
    assert engine.hear("error")["param"] == "tokens"
    asked = {"messages": [{"role": "user", "content": "hi"}]}
    assert "user\nhi" in text_of(engine, tokens_of(engine, "tokenize_prompt", ask=asked))
