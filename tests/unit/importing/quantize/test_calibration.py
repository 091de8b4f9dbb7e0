"""Smoothing changes how a layer is written, never what it computes; statistics are of what runs."""

from pathlib import Path

import numpy as np
import pytest

from coeld.compression.weights import dequantize, smoothing
from coeld.engine.model.quantizer import quantize
from coeld.importing.families import blueprint
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.quantize.calibration import (
    TOKENS_MAX,
    CalibrationPass,
    calibration_tokens,
    route,
)
from coeld.store.shape import Routing
from lab.models.memory_checkpoint import ARCHITECTURES, huggingface
from lab.sizes import sized

NAMES = sorted(ARCHITECTURES)
TOKENS = list(range(20, 60))


@pytest.mark.parametrize("name", NAMES)
def test_a_smoothed_model_is_the_same_function(name: str) -> None:
    """Fed to the same states, the original and the smoothed layers give the same next states."""
    plan = blueprint(huggingface(name))
    one, two = CalibrationPass(plan, TOKENS), CalibrationPass(plan, TOKENS)
    for layer in range(plan.shape.layers):
        trunk = plan.trunk(layer)
        before = {key: value.copy() for key, value in trunk.items()}
        smoothed = one.trunk(trunk)
        np.testing.assert_equal(trunk, before, "the trunk that was given is not changed")
        two.trunk(smoothed)
        assert not np.array_equal(smoothed["qkv"], trunk["qkv"])
        assert not np.array_equal(smoothed["ffn_norm"], trunk["ffn_norm"])
        assert np.array_equal(one.gates > 0, two.gates > 0)
        for index in range(len(plan.expert_sources)):
            expert = plan.expert(layer, index)
            two.expert(index, one.expert(index, expert))
        np.testing.assert_allclose(
            one.states, two.states, rtol=1e-4, atol=1e-4 * np.abs(one.states).max()
        )


@pytest.mark.parametrize("seed", range(sized(12, 30)))
def test_routing_is_what_its_definition_says(seed: int) -> None:
    rng = np.random.default_rng(seed)
    experts, top_k = int(rng.integers(2, 12)), 1
    top_k = int(rng.integers(1, experts + 1))
    kind = Routing(
        ("softmax", "sigmoid")[seed % 2], bool(rng.integers(2)), float(rng.uniform(0.5, 3))
    )
    logits = rng.standard_normal((5, experts)) * 3
    correction = rng.standard_normal(experts).astype(np.float32) * (seed % 3 == 0)
    found = route(logits, kind, top_k, correction)
    for row, gates in zip(logits, found, strict=True):
        if kind.score == "softmax":
            scores = [np.exp(x) / sum(np.exp(y) for y in row) for x in row]
        else:
            scores = [1 / (1 + np.exp(-x)) for x in row]
        order = sorted(range(experts), key=lambda e: -(scores[e] + correction[e]))[:top_k]
        total = sum(scores[e] for e in order) if kind.renormalise else 1.0
        wanted = [scores[e] / total * kind.scale if e in order else 0.0 for e in range(experts)]
        np.testing.assert_allclose(gates, wanted, rtol=1e-12)


def test_of_equal_scores_the_first_experts_are_chosen() -> None:
    gates = route(np.zeros((1, 6)), Routing("softmax", True), 2, np.zeros(1, np.float32))
    assert gates.tolist() == [[0.5, 0.5, 0, 0, 0, 0]]


def test_smoothed_channels_survive_int8_better() -> None:
    """Few loud channels among quiet ones: the case SmoothQuant is for."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((64, 256)) * np.where(rng.random(256) < 0.03, 60.0, 1.0)
    w = rng.standard_normal((32, 256)).astype(np.float32)

    def error(s: np.ndarray) -> float:
        rounded = [
            dequantize(*quantize(m.astype(np.float32), 8, 64), bits=8) for m in (x / s, w * s)
        ]
        return float(np.abs(rounded[0] @ rounded[1].T - x @ w.T).mean())

    assert error(smoothing(np.abs(x).max(0))) < 0.6 * error(np.ones(256, np.float32))


@pytest.mark.parametrize("seed", range(sized(5, 20)))
def test_last_bits_of_the_measurement_do_not_change_the_factors(seed: int) -> None:
    rng = np.random.default_rng(seed)
    loudest = np.exp(rng.standard_normal(4096))
    nudged = loudest * (1 + rng.choice([-1, 1], 4096) * 1e-13)
    assert np.array_equal(smoothing(loudest), smoothing(nudged))


def test_silent_channels_get_a_finite_factor() -> None:
    for loudest in (np.zeros(8), np.array([0.0, 5.0])):
        assert np.isfinite(smoothing(loudest)).all()
        assert (smoothing(loudest) > 0).all()


def test_the_text_is_the_same_tokens_every_time(tiny_gguf: Path) -> None:
    file = GgufFile(tiny_gguf)
    words = file.vocabulary(file.tensors["token_embd.weight"].shape[0])
    assert words is not None
    tokens = calibration_tokens(words.json)
    assert len(tokens) == TOKENS_MAX
    assert tokens == calibration_tokens(words.json)
