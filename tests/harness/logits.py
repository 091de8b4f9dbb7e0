"""Computes, records and compares logits."""

from pathlib import Path

import numpy as np

from coeld.engine.core.sampler import Sampler
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.models.importing import import_file
from tests.harness.open_models import on_backend

TOKENS = range(3, 43)
ROUNDING = 0.04
"""The back ends may round activations to int8 differently."""


def logits(model):
    return logits_of(model, TOKENS, range(len(TOKENS)))


def distance(model: OpenModel, reference: OpenModel) -> float:
    """The median over tokens: rounding may flip a router's near-tie for a few."""
    found, exact = (logits_of(each, TOKENS, range(len(TOKENS))) for each in (model, reference))
    return np.median(np.linalg.norm(found - exact, axis=1) / np.linalg.norm(exact, axis=1))


def assert_like_native(model: OpenModel, store: Store, **holding) -> None:
    """Compare the median token: a rare one is routed to another expert."""
    both = model, on_backend(model.manifest, store, "native", **holding)
    found, expected = (logits_of(each, range(5, 45), range(40)) for each in both)
    errors = np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1)
    assert np.median(errors) < ROUNDING


def imported_logits(store: Store, source: Path, tokens: np.ndarray, precision: Precision):
    """(sequences, length, V)"""
    manifest = import_file(store, source, "tiny", precision=precision)
    model = OpenModel(manifest, store)
    model.hold_everything()
    return np.stack([logits_of(model, row.tolist(), range(len(row))) for row in tokens])


def log_softmax(logits: np.ndarray) -> np.ndarray:
    wide = logits.astype(np.float64)
    wide -= wide.max(-1, keepdims=True)
    return wide - np.log(np.exp(wide).sum(-1, keepdims=True))


def difference(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.abs(found - expected).max() / np.abs(expected).max())


class Recording(Sampler):
    def __init__(self) -> None:
        super().__init__(top_logprobs=0)
        self.logits = []

    def choose(self, logits):
        self.logits.append(logits.copy())
        return super().choose(logits)
