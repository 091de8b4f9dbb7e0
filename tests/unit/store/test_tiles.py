"""Every GGUF type keeps its values in the tiled format: in numpy, in ONNX and in the kernels."""

import numpy as np
import onnx
import pytest

from coeld.engine.model import native
from coeld.engine.model.graphs import linear_graph
from coeld.engine.model.native.sessions import CpuSession
from coeld.engine.model.quantizer import quantize_tiled
from coeld.engine.model.runner import TiledRows
from coeld.engine.model.weights import Weights
from coeld.importing.formats.ggml_blocks import parse
from coeld.store.onnx_blobs import linear_blob
from coeld.store.tile_formats import TILE_FORMATS
from coeld.store.tiles import Tiled, dequantize, pack
from lab.models.quantized import ALL_TYPES, decoded, random_rows

N, K = 35, 512


def sample(kind: str, n: int = N) -> tuple[np.ndarray, Tiled]:
    rows = random_rows(np.random.default_rng(0), kind, n, K)
    return rows, Tiled(pack(TILE_FORMATS[kind], parse(kind, rows), n), kind)


@pytest.mark.parametrize("kind", ALL_TYPES)
def test_numpy_and_the_kernels_dequantize_to_the_values_of_the_gguf_package(kind: str) -> None:
    rows, matrix = sample(kind)
    order = np.random.default_rng(0).permutation(N)
    assert np.array_equal(dequantize(matrix, order), decoded(kind, rows)[order])
    found = TiledRows(matrix.data, matrix.format, K).take(order.tolist())
    assert found.tobytes() == dequantize(matrix._replace(multiplier=1.0), order).tobytes()
    with pytest.raises(IndexError):
        TiledRows(matrix.data, matrix.format, K).take([16 * len(matrix.data)])


def test_types_grow_by_5_percent_at_most() -> None:
    for kind in ALL_TYPES:
        rows, matrix = sample(kind, 32)
        assert matrix.data.nbytes <= 1.05 * rows.nbytes, kind


@pytest.mark.parametrize("kind", ALL_TYPES)
def test_onnx_runtime_decodes_the_same_values(kind: str) -> None:
    rows, matrix = sample(kind)
    model = b"".join(linear_blob("m", {"m.w": matrix}).pieces)
    onnx.checker.check_model(onnx.load_from_string(model), full_check=True)
    found = CpuSession(model, "m.in", "m.out").run(np.eye(K), -(-N // 16) * 16)
    assert np.array_equal(found.T[:N], decoded(kind, rows))


@pytest.mark.parametrize("kind", [*ALL_TYPES, "Q6_0"])
def test_kernels_multiply_with_these_values_whatever_the_batch(kind: str) -> None:
    rng = np.random.default_rng(0)
    own = kind == "Q6_0"
    matrix = quantize_tiled(rng.standard_normal((N, K), "f4"), 6) if own else sample(kind)[1]
    matrix = matrix._replace(multiplier=0.22)
    x = rng.integers(-127, 128, (37, K)).astype(np.float32)
    x[:, ::32] = 127  # so that int8 holds them exactly
    graph = linear_graph(Weights.made({"m.w": matrix}), "m", N, K)
    found = graph.run(x)
    weight = dequantize(matrix, np.arange(N)).astype(np.float64)
    assert (np.abs(found - x @ weight.T) <= 1e-6 * np.abs(x) @ np.abs(weight.T)).all()
    assert np.array_equal(graph.run(x[-1:]), found[-1:])
    try:
        native.use("plain")
        assert np.array_equal(graph.run(x), found)
    finally:
        native.use(None)
