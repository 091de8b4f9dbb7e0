"""Every family through the real importer and engine, against the logits of transformers.

The tiny checkpoints are made anew from their seeds, as Hugging Face folders and as GGUF files; the
golden logits are those of scripts/goldens.
"""

from pathlib import Path

import numpy as np
import pytest

from coeld.engine.serving.bench.measure import logits_of
from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.models.memory_checkpoint import gguf_spelling
from lab.models.tiny_checkpoints import FAMILIES, digest
from lab.models.tiny_files import write_gguf
from tests.harness.logits import difference, imported_logits, log_softmax
from tests.harness.open_models import opened

GOLDEN = Path(__file__).with_name("families")
NAMES = sorted(FAMILIES)
UNSAID = {"qwen2": 16, "mixtral": 24, "mistral": 20}
"""Windows that GGUF files of these families cannot express: only the tokens before are the same."""


def golden(name: str) -> tuple[np.ndarray, np.ndarray]:
    found = np.load(GOLDEN / f"{name}.npz")
    return found["tokens"], found["logits"]


@pytest.mark.parametrize("name", NAMES)
def test_with_float32_weights_the_logits_are_those_of_transformers(
    folders, tmp_path: Path, name: str
) -> None:
    seen = str(np.load(GOLDEN / f"{name}.npz")["digest"])
    assert digest(folders(name)) == seen, "this machine makes another checkpoint"
    tokens, expected = golden(name)
    found = imported_logits(Store(tmp_path), folders(name), tokens, Precision(32, 32))
    worst = difference(found, expected)
    print(f"{name}: largest relative difference {worst:.1e}")
    assert worst < 1e-3


@pytest.mark.parametrize("name", NAMES)
def test_with_int8_weights_they_stay_close(stores, name: str) -> None:
    tokens, logits = golden(name)
    model = opened(stores(name))
    found = log_softmax(np.stack([logits_of(model, t.tolist(), range(len(t))) for t in tokens]))
    expected = log_softmax(logits)
    top1 = float((found.argmax(-1) == expected.argmax(-1)).mean())
    kl = float((np.exp(expected) * (expected - found)).sum(-1).mean())
    print(f"{name}: top-1 agreement {top1:.4f}, mean KL {kl:.5f}")
    assert top1 >= 0.98
    assert kl <= 0.01


@pytest.mark.parametrize("name", NAMES)
def test_a_gguf_file_of_the_same_weights_gives_the_same_logits(tmp_path: Path, name: str) -> None:
    tokens, expected = golden(name)
    file = write_gguf(tmp_path / "tiny.gguf", gguf_spelling(name))
    found = imported_logits(Store(tmp_path / "s"), file, tokens[:1], Precision(32, 32))
    count = UNSAID.get(name, tokens.shape[1])
    worst = np.abs(found - expected[:1])[:, :count].max() / np.abs(expected).max()
    print(f"{name}: largest relative difference {worst:.1e}")
    assert worst < 1e-3
