"""Granite as installed (8 bits) against transformers in float32. Stored by `scripts/goldens`."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from coeld.engine.model.ort.providers import CPU, CUDA
from coeld.engine.serving.bench.gpu import force_gpu
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.store.store import Store
from lab.sizes import sized
from tests.conftest import GRANITE

pytestmark = pytest.mark.model
HERE = Path(__file__).parent
WORKERS = {"as WebGPU": CPU, "as CUDA": CUDA._replace(name=CPU.name)}
SLOW_WAYS = sized(["onnxruntime", "as WebGPU"], ["onnxruntime", *WORKERS])


def with_remainder(probabilities: np.ndarray) -> np.ndarray:
    """Adds a column for all tokens that are not stored, so that each row sums to one."""
    return np.column_stack([probabilities, np.maximum(1 - probabilities.sum(-1), 1e-6)])


def compare(model: OpenModel, count: int | None = None) -> tuple[float, np.ndarray]:
    """Return the top-1 agreement and each token's KL divergence, for the first `count` tokens."""
    with np.load(HERE / "granite.npz") as golden:
        tokens, top = golden["tokens"][:count].tolist(), golden["top_tokens"][:count]
        expected = with_remainder(np.exp(golden["top_logprobs"][:count].astype(np.float64)))
    assert model.text.encode((HERE / "text.txt").read_text())[: len(tokens)] == tokens
    logits = logits_of(model, tokens, range(len(tokens)))
    weights = np.exp(logits - logits.max(-1, keepdims=True))
    total = weights.sum(-1, np.float64, keepdims=True)
    found = with_remainder(np.take_along_axis(weights, top, -1) / total)
    kl = (expected * np.log(expected / found)).sum(-1)
    top1 = (logits.argmax(-1) == top[:, 0]).mean()
    print(f"top-1 agreement {top1:.3f}, mean KL {kl.mean():.4f}, largest KL {kl.max():.3f}")
    return top1, kl


def opened(store: Store, way: str) -> OpenModel:
    """`way` is a back end, or the GPU's worker and graphs on the CPU provider."""
    model = OpenModel(store.manifest(GRANITE), store)
    if way in WORKERS:
        model.gpu.providers = [WORKERS[way]]
        force_gpu(model)
    else:
        model.use_backend(way)
    model.hold_everything()
    return model


@pytest.mark.parametrize("way", ["onnxruntime", pytest.param("as CUDA", marks=pytest.mark.slow)])
def test_the_first_logits_agree_in_onnx_runtime(granite_store: Store, way: str) -> None:
    model = opened(granite_store, way)
    with closing(model.gpu):
        _top1, kl = compare(model, 16)
        assert (model.backend.name, model.backend.provider) == ("onnxruntime", "CPU")
    assert kl.mean() <= 0.005
    if way in WORKERS:
        assert model.runner.gpu.calls == 3 * model.manifest.shape.layers + 1
    else:
        assert all(expert.sessions for expert in model.experts.held.resident.values())


@pytest.mark.parametrize(
    "way", ["native", *(pytest.param(way, marks=pytest.mark.slow) for way in SLOW_WAYS)]
)
def test_tokens_and_logits_agree_with_transformers(granite_store: Store, way: str) -> None:
    model = opened(granite_store, way)
    with closing(model.gpu):
        top1, kl = compare(model)
        assert model.backend.provider == ("" if way == "native" else "CPU")
    assert top1 >= 0.94
    assert kl.mean() <= 0.005  # 4-bit experts give more than ten times as much
    assert kl.max() <= 0.15
