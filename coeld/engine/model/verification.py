"""Compares the kernels with ONNX Runtime's own operators, on the weights of an open model.

A probe returns the largest relative error of an output row, for single tokens and for a batch.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import numpy as np
import onnxruntime as ort

from coeld.compression.rows import Rows
from coeld.engine.model.graphs import linear_graph, some_experts
from coeld.engine.model.weights import Weights
from coeld.store.layouts import TILE_ROWS
from coeld.store.manifest import Manifest
from coeld.store.onnx_blobs import linear_blob
from coeld.store.shape import (
    RATES,
    BlobRef,
    Shape,
    expert_matrices,
    form_name,
    matrix_form,
    trunk_matrices,
)
from coeld.store.store import Store
from coeld.store.tiles import Tiled

Probe = Callable[[], float]

TOKENS: Final = 5
ROWS: Final = 64
"""At most this many rows of a matrix are compared: ONNX Runtime dequantizes all that it is
given."""


def trunk_probes(manifest: Manifest, store: Store) -> Iterator[tuple[str, Probe]]:
    """Yield probes for the matrices of the head and of all layers' trunks, by the name of their
    layout."""
    shape = manifest.shape
    yield _matrix_probe(store, manifest.head, "head", shape.vocab, shape.hidden)
    for layer, ref in enumerate(manifest.trunk):
        for matrix in trunk_matrices(shape, ref.tiled, layer):
            if matrix[0] not in RATES:  # too few rows to tell
                yield _matrix_probe(store, ref, *matrix)


def expert_probes(shape: Shape, store: Store, expert: Weights) -> Iterator[tuple[str, Probe]]:
    ref, matrices = expert.ref, expert_matrices(shape, expert.ref.tiled)
    if ref.tiled:
        yield from (_matrix_probe(store, ref, *each) for each in matrices)
    elif not ref.empty:
        yield f"experts, {_key(ref, *matrices[0])}", partial(_expert_error, shape, store, expert)


def open_model(model: bytes | str) -> ort.InferenceSession:
    """Open a serialized ONNX model, or the file of one, after `use_threads`."""
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    options.log_severity_level = 3
    options.enable_cpu_mem_arena = False
    return ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])


def _key(ref: BlobRef, name: str, n: int, k: int) -> str:
    return f"{form_name(ref, name, n, k)}, block {matrix_form(ref, name, n, k).block}"


def _matrix_probe(store: Store, ref: BlobRef, name: str, n: int, k: int) -> tuple[str, Probe]:
    return _key(ref, name, n, k), partial(_matrix_error, store, ref, name, n, k)


def _matrix_error(store: Store, ref: BlobRef, name: str, n: int, k: int) -> float:
    stored, rows = store.tensors(ref), min(n, ROWS)
    part: dict[str, Any] = {t: stored[t][:rows] for t in (f"{name}.w", f"{name}.s") if t in stored}
    if layout := ref.tensors[f"{name}.w"].layout:
        part = {f"{name}.w": Tiled(stored[f"{name}.w"][: ROWS // TILE_ROWS], layout)}
    reference = b"".join(linear_blob(name, part, matrix_form(ref, name, n, k)).pieces)
    graph, x = linear_graph(Weights.made(part), name, rows, k), _activations(k)
    expected = open_model(reference).run(None, {f"{name}.in": x})[0][:, :rows]
    return _error(graph.run, x, expected)


def _expert_error(shape: Shape, store: Store, expert: Weights) -> float:
    x, gate = _activations(shape.hidden), np.ones((TOKENS, 1), np.float32)
    expected = open_model(str(store.blob_path(expert.ref))).run(None, {"x": x, "gate": gate})[0]
    run = some_experts(shape, [expert])
    return _error(lambda some: run(some, gate[: len(some)]), x, expected)


def _activations(k: int) -> Rows:
    """Return values that int8 holds exactly, for any block size: rounding must not look like a
    fault."""
    levels = np.random.default_rng(0).integers(-127, 128, (TOKENS, k))
    levels[:, ::16] = 127
    return (levels / 64).astype(np.float32)


def _error(run: Callable[[Rows], Rows], x: Rows, expected: Rows) -> float:
    one_by_one = np.concatenate([run(row[None]) for row in x])
    errors = np.square(np.stack([run(x), one_by_one]) - expected).mean(axis=2)
    return float(np.sqrt(errors / np.maximum(np.square(expected).mean(axis=1), 1e-30)).max())
