"""Embeddings equal those of sentence-transformers, and a trained model finds the right note."""

from pathlib import Path

import numpy as np
import pytest

from coeld.common.errors import BadRequest, ContextTooLong
from coeld.common.store.encoders import Encoders
from coeld.common.store.store import Store, default_store
from coeld.engine.encoder import Encoder
from coeld.ui.cli import main
from tests.harness.tiny_encoders import GOLDEN, MODELS, TEXTS, TOKENS, write_encoder

MINILM = "all-minilm-l6-v2"
NOTES = {
    "when do I see the dentist?": "The check-up for your teeth is on Friday at nine.",
    "how long do eggs cook?": "Boil them for seven minutes and cool them in cold water.",
    "when is the rubbish collected?": "Put the bins out on Monday evening.",
    "what do I feed the cat?": "Our kitten gets half a tin of fish twice a day.",
    "my bike has a flat": "Patches and the pump for punctured tyres are in the shed.",
}


def added(folder: Path, family: str, *options: str) -> Encoder:
    store, source = Store(folder / "store"), write_encoder(folder / family, family)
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


@pytest.mark.parametrize("given", ["", [], [len(TOKENS)], [-1]])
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
