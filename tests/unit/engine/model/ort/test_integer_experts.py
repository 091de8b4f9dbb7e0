"""Integer products over whole rows, against numpy."""

import platform
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from coeld.compression.weights import dequantize
from coeld.engine.model.graphs import part_row
from coeld.engine.model.ort import integer_experts
from coeld.engine.model.ort.integer_experts import integer_expert
from coeld.engine.model.quantizer import quantize
from coeld.engine.model.weights import Weights
from tests.harness.seeds import seeds

HIDDEN, WIDTH = 384, 128
MATRICES = ("fc1", 2 * WIDTH, HIDDEN), ("fc2", HIDDEN, WIDTH)
F32 = np.float32


def expert(rng, block=32, bits=8, loud_column=1) -> dict[str, np.ndarray]:
    tensors = {}
    for name, n, k in MATRICES:
        values = rng.standard_normal((n, k), F32)
        values[:, 5] *= loud_column
        values[3] = 0
        levels, scales = quantize(values, bits, block)
        tensors |= {f"{name}.w": levels[None], f"{name}.s": scales[None]}
        tensors[f"{name}.b"] = rng.standard_normal((1, n), F32)
    return tensors


def converted(tensors):
    return integer_expert(part_row(Weights.made(tensors), MATRICES), WIDTH, HIDDEN)


def tokens(rng, count: int, k: int) -> np.ndarray:
    """They differ in loudness. The first has an outlier, and the second is zero."""
    x = rng.standard_normal((count, k), F32) * np.exp(3 * rng.standard_normal((count, 1), F32))
    x[0, 7], x[1] = 300 * np.abs(x[0]).max(), 0
    return x


def in_numpy(tensors, name: str, row: np.ndarray) -> np.ndarray:
    stored, blocks, bias = (tensors[f"{name}.{part}"][0] for part in "wsb")
    scales = blocks.max(axis=1)
    ratios = blocks / np.where(scales > 0, scales, 1)[:, None]
    levels = np.rint(dequantize(stored, ratios, 8)).astype(np.int64)
    largest = np.abs(row).max()
    steps = row * (F32(127) / largest) if largest else row
    sums = (levels @ np.rint(steps).astype(np.int64)).astype(F32)
    if largest > 24 * np.abs(row).mean():
        remainders = np.rint((steps - np.rint(steps)) * F32(254)).astype(np.int64)
        sums += (levels @ remainders).astype(F32) / F32(254)
    return sums * scales * (largest / F32(127)) + bias


@pytest.mark.parametrize("seed", seeds(range(20), quick=1))
@pytest.mark.parametrize("unsigned", [False, True])
@pytest.mark.parametrize("block", [16, 32, 64, 128])
def test_products_equal_numpy_bit_for_bit(monkeypatch, block, unsigned, seed) -> None:
    if unsigned:
        monkeypatch.setattr(integer_experts, "exact_level_type", lambda: np.uint8)
    rng = np.random.default_rng(seed)
    tensors = expert(rng, block)
    for (name, _n, k), product in zip(MATRICES, converted(tensors).products, strict=True):
        x = tokens(rng, 19, k)
        expected = np.stack([in_numpy(tensors, name, row) for row in x])
        assert np.array_equal(product.run(x), expected)
        assert np.array_equal(product.run(x[-1:]), expected[-1:])


def test_an_outlier_does_not_drown_the_other_values_of_its_token() -> None:
    rng = np.random.default_rng(0)
    tensors, x = expert(rng, loud_column=0), rng.standard_normal((1, HIDDEN), F32)
    x[0, 5] = 1000
    exact = x @ dequantize(tensors["fc1.w"][0], tensors["fc1.s"][0], 8).T + tensors["fc1.b"]
    found = converted(tensors).products[0].run(x)
    assert np.linalg.norm(found - exact) < 0.02 * np.linalg.norm(exact)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_token_that_is_not_finite_stays_so_and_spoils_no_other(bad) -> None:
    rng = np.random.default_rng(0)
    product, x = converted(expert(rng)).products[0], tokens(rng, 5, HIDDEN)
    expected = product.run(x)
    x[2, 9] = bad
    found = product.run(x)
    assert not np.isfinite(found[2]).any()
    assert np.array_equal(np.delete(found, 2, 0), np.delete(expected, 2, 0))


@pytest.mark.parametrize("unsuited", [{"loud_column": 30}, {"bits": 4}])
def test_outliers_and_other_widths_keep_their_blocks(unsuited) -> None:
    assert converted(expert(np.random.default_rng(0), **unsuited)) is None


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="x86 only")
@pytest.mark.skipif(not shutil.which("qemu-x86_64"), reason="needs qemu-user")
def test_a_processor_without_vnni_gets_unsigned_weights_and_the_same_bits(monkeypatch) -> None:
    monkeypatch.delenv("OPENBLAS_CORETYPE", raising=False)
    program = (
        f"import runpy; tests = runpy.run_path({__file__!r})\n"
        "tests['test_products_equal_numpy_bit_for_bit'](None, 128, unsigned=False, seed=0)\n"
        "print(tests['integer_experts'].exact_level_type().__name__)"
    )
    command = "qemu-x86_64", "-cpu", "Haswell", sys.executable, "-c", program
    root = Path(__file__).parents[5]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.stdout == "uint8\n", done.stderr
