"""Embeddings and scores equal those of sentence-transformers; trained models find the note."""

from pathlib import Path

import numpy as np
import pytest

from coeld.engine.worker.encoder import Encoder
from coeld.errors import BadRequest, ContextTooLong
from coeld.store.encoders import Encoders
from coeld.store.store import Store, default_store
from coeld.ui.cli import main
from lab.models.tiny_encoders import (
    GOLDEN,
    MODELS,
    NOTES,
    PAIRS,
    RERANKERS,
    TEXTS,
    TOKENS,
    write_encoder,
    write_reranker,
)

MINILM, RERANKER = "all-minilm-l6-v2", "ms-marco-minilm-l6-v2"


def added(folder: Path, family: str, *options: str, write=write_encoder) -> Encoder:
    store, source = Store(folder / "store"), write(folder / family, family)
    assert main(["model", "add", str(source), "--store", str(store.root), *options]) == 0
    return opened(store, family)


def opened(store: Store, name: str) -> Encoder:
    return Encoder(Encoders(store).manifest(name), store)


def embedded(encoder: Encoder, texts) -> np.ndarray:
    return np.array([encoder.embed(encoder.tokens(text, truncate=True)[0]) for text in texts])


def cosines(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    return (one * other).sum(1) / np.linalg.norm(one, axis=1) / np.linalg.norm(other, axis=1)


@pytest.fixture(scope="module")
def golden() -> dict[str, np.ndarray]:
    with np.load(GOLDEN) as file:
        return dict(file)


@pytest.fixture(scope="module")
def bert(tmp_path_factory) -> Encoder:
    return added(tmp_path_factory.mktemp("bert"), "bert")


@pytest.mark.parametrize("family", MODELS)
def test_float32_equals_sentence_transformers(tmp_path, golden, family) -> None:
    found = embedded(added(tmp_path, family, "--bits", "32"), TEXTS)
    np.testing.assert_allclose(found, golden[family], rtol=2e-5, atol=2e-5)


@pytest.mark.parametrize("family", RERANKERS)
def test_float32_logits_of_rerankers_equal_sentence_transformers(tmp_path, golden, family) -> None:
    encoder = added(tmp_path, family, "--bits", "32", write=write_reranker)
    found = [encoder.score(encoder.pair(*pair, truncate=True)[0]) for pair in PAIRS]
    np.testing.assert_allclose(found, golden[f"{family}-reranker"], rtol=2e-5, atol=2e-5)


def test_a_pair_of_long_texts_keeps_half_of_each_and_little_of_the_rest(tmp_path) -> None:
    encoder = added(tmp_path, "bert", write=write_reranker)
    pair, cut = encoder.pair("a " * 9000, "b " * 9000, truncate=True)
    assert (pair.type_ids, cut) == ([0] * 60 + [1] * 60, True)
    assert len(pair.overflowing) <= 3
    with pytest.raises(ContextTooLong, match=r"documents\[2\] with the query is longer"):
        encoder.pair("a " * 60, "b " * 58, False, "documents[2]")


def test_an_empty_text_is_embedded_as_a_blank_one(bert) -> None:
    assert bert.tokens("", truncate=False) == bert.tokens(" ", truncate=False) == ([0, 2], False)


def test_eight_bits_stay_close(bert, golden) -> None:
    assert cosines(embedded(bert, TEXTS), golden["bert"]).min() > 0.999


def test_a_stored_model_of_format_1_opens_with_the_same_hash_and_embeddings(bert, golden) -> None:
    stored = opened(Store(Path(__file__).parents[1] / "samples" / "encoder-1"), "bert")
    assert stored.manifest.hash == bert.manifest.hash
    assert cosines(embedded(stored, TEXTS), golden["bert"]).min() > 0.999


@pytest.mark.parametrize("words", [119, 4_000_000])
def test_a_long_text_is_cut_before_its_last_token_or_refused(bert, words) -> None:
    fitting, cut = bert.tokens("a " * 118, truncate=False)
    assert (len(fitting), fitting[-1], cut) == (120, TOKENS.index("</s>"), False)
    assert bert.tokens("a " * words, truncate=True) == (fitting, True)
    with pytest.raises(ContextTooLong, match=r"input\[3\] is longer than the 120 tokens"):
        bert.tokens("a " * words, False, "input[3]")


def test_token_ids_are_taken_as_they_are(bert) -> None:
    assert bert.tokens([0, 5, 2], truncate=False) == ([0, 5, 2], False)
    assert bert.tokens([5] * 121, truncate=True) == ([5] * 120, True)


@pytest.mark.parametrize("given", [[], [len(TOKENS)], [-1]])
def test_bad_input_is_refused_with_its_index(bert, given) -> None:
    with pytest.raises(BadRequest, match=r"input\[1\]"):
        bert.tokens(given, True, "input[1]")


@pytest.mark.model
def test_minilm_finds_the_note_for_each_question() -> None:
    store = Store(default_store())
    if MINILM not in Encoders(store).names():
        pytest.skip(f"{MINILM} is not in {store.root}: coeld model add {MINILM}")
    encoder = opened(store, MINILM)
    similarity = embedded(encoder, NOTES) @ embedded(encoder, NOTES.values()).T
    assert similarity.argmax(1).tolist() == list(range(len(NOTES)))


@pytest.mark.slow
@pytest.mark.model
def test_the_trained_reranker_orders_notes_as_sentence_transformers_does(tmp_path, golden) -> None:
    assert main(["model", "add", RERANKER, "--store", str(tmp_path)]) == 0
    encoder = opened(Store(tmp_path), RERANKER)
    found = [[encoder.score(encoder.pair(q, n, True)[0]) for n in NOTES.values()] for q in NOTES]
    assert np.argsort(found).tolist() == np.argsort(golden["trained-reranker"]).tolist()
    np.testing.assert_allclose(found, golden["trained-reranker"], atol=1e-3)


def test_a_request_can_lower_the_limit_but_not_raise_it(bert) -> None:
    assert bert.tokens("a a a", True, tokens_max=3) == (bert.tokens("a", False)[0], True)
    assert len(bert.tokens("a " * 200, True, tokens_max=500)[0]) == 120
    with pytest.raises(ContextTooLong, match="longer than the 3 tokens of num_ctx"):
        bert.tokens("a a a", False, tokens_max=3)
    with pytest.raises(BadRequest, match="leaves no room for text"):
        bert.tokens("a", True, tokens_max=2)
