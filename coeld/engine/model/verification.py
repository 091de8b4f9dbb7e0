"""Compares the kernels with ONNX Runtime's own operators, or with numpy, on a model's weights."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from coeld.compression.rows import Rows
from coeld.compression.weights import dequantize
from coeld.engine.model.graphs import linear_graph, some_experts
from coeld.engine.model.requantize import requantize
from coeld.engine.model.weights import Weights
from coeld.engine.model.worker_messages import PackedArray, RunReference
from coeld.store import tiles
from coeld.store.manifest import Manifest
from coeld.store.onnx_blobs import linear_blob
from coeld.store.shape import (
    RATES,
    BlobRef,
    Shape,
    expert_matrices,
    form_name,
    matrix_form,
    requantized_ref,
    trunk_matrices,
)
from coeld.store.store import Store
from coeld.store.tile_formats import TILE_ROWS
from coeld.store.tiles import Tiled

TOKENS: Final = 5
ROWS: Final = 64
"""At most this many rows of a matrix are compared: ONNX Runtime dequantizes all that it is
given."""
ROUNDING: Final = 0.03
"""Two results for an expert may differ by this fraction, where one rounds activations to int8 and
the other does not: each of two matrices adds about a hundredth."""

Compute = Callable[[Rows], Rows]
Reference = Callable[[RunReference], Rows]
"""Runs a model in ONNX Runtime, outside this process."""


class KernelCheck(NamedTuple):
    """Holds three ways to compute the same function of rows with `columns` values."""

    columns: int
    kernels: Compute
    onnxruntime: Callable[[Reference, Rows], Rows]
    numpy: Compute

    def error(self, reference: Reference | None) -> float:
        """Return the kernels' error against `reference`, or else numpy. Raises what that raises."""
        expected = partial(self.onnxruntime, reference) if reference else self.numpy
        return relative_error(self.kernels, expected, self.columns)


Probe = Callable[[], KernelCheck]
"""Reads the weights for a check. Raises BadChecksum, OSError."""


def trunk_probes(manifest: Manifest, store: Store) -> Iterator[tuple[str, Probe]]:
    """Yield probes for the matrices of the head and of all layers' trunks, by the name of their
    format."""
    shape, head = manifest.shape, manifest.head
    yield _matrix_probe(head, partial(_mapped, store, head), "head", shape.vocab, shape.hidden)
    for layer, ref in enumerate(manifest.trunk):
        for matrix in trunk_matrices(shape, ref.tiled, layer):
            if matrix[0] not in RATES:  # too few rows to tell
                yield _matrix_probe(ref, partial(_mapped, store, ref), *matrix)


def expert_probes(
    shape: Shape, store: Store, ref: BlobRef, read: Callable[[], Weights], requantized: bool
) -> Iterator[tuple[str, Probe]]:
    """Yield probes for an expert, which `read` returns as it is stored."""
    if ref.empty:
        return
    matrices = expert_matrices(shape, ref.tiled)
    if requantized:
        yield _matrix_probe(
            requantized_ref(shape, ref), lambda: requantize(shape, read()), *matrices[0]
        )
    if ref.tiled:
        yield from (_matrix_probe(ref, read, *each) for each in matrices)
    else:
        yield f"experts, {_key(ref, *matrices[0])}", lambda: _expert_check(shape, store, read())


def relative_error(compute: Compute, reference: Compute, columns: int) -> float:
    """Return the largest relative error of an output row, for single tokens and for a batch."""
    # int8 holds these values exactly, for any block size: rounding must not look like a fault.
    levels = np.random.default_rng(0).integers(-127, 128, (TOKENS, columns))
    levels[:, ::16] = 127
    x = (levels / 64).astype(np.float32)
    expected = reference(x)
    one_by_one = np.concatenate([compute(row[None]) for row in x])
    errors = np.square(np.stack([compute(x), one_by_one]) - expected).mean(axis=2)
    return float(np.sqrt(errors / np.maximum(np.square(expected).mean(axis=1), 1e-30)).max())


def _mapped(store: Store, ref: BlobRef) -> Weights:
    return Weights(ref, store.tensors(ref))


def _key(ref: BlobRef, name: str, n: int, k: int) -> str:
    return f"{form_name(ref, name, n, k)}, block {matrix_form(ref, name, n, k).block}"


def _matrix_probe(
    ref: BlobRef, read: Callable[[], Weights], name: str, n: int, k: int
) -> tuple[str, Probe]:
    return _key(ref, name, n, k), lambda: _matrix_check(read(), name, n, k)


def _matrix_check(stored: Weights, name: str, n: int, k: int) -> KernelCheck:
    form, w = matrix_form(stored.ref, name, n, k), stored.tensors[f"{name}.w"]
    rows = outputs = min(n, ROWS)
    part: dict[str, Any] = {}
    if fmt := stored.ref.tensors[f"{name}.w"].format:
        part["m.w"] = Tiled(w[: ROWS // TILE_ROWS].copy(), fmt)
        outputs = len(part["m.w"].data) * TILE_ROWS
        values = tiles.dequantize(part["m.w"], np.arange(rows))
    elif form.block:
        part["m.w"] = w.reshape(n, k // form.block, -1)[:rows].copy()
        part["m.s"] = stored.tensors[f"{name}.s"].reshape(n, -1)[:rows].copy()
        values = dequantize(part["m.w"].reshape(rows, -1), part["m.s"], form.bits)
    else:
        part["m.w"] = values = w.reshape(n, k)[:rows].copy()
    model, names = b"".join(linear_blob("m", part, form).pieces), ("m.in", "m.out")
    return KernelCheck(
        k,
        linear_graph(Weights.made(part), "m", rows, k).run,
        lambda ort, x: ort(RunReference(model, PackedArray.of(x), outputs, names))[:, :rows],
        lambda x: x @ values.T,
    )


def _expert_check(shape: Shape, store: Store, expert: Weights) -> KernelCheck:
    run, model = some_experts(shape, [expert]), store.blob_path(expert.ref).read_bytes()
    return KernelCheck(
        shape.hidden,
        lambda x: run(x, np.ones((len(x), 1), np.float32)),
        lambda ort, x: ort(RunReference(model, PackedArray.of(x), shape.hidden, gated=True)),
        partial(_expert_in_numpy, shape, _mapped(store, expert.ref)),
    )


def _expert_in_numpy(shape: Shape, stored: Weights, x: Rows) -> Rows:
    """Compute a row-major expert from the tensors of its file."""

    def linear(x: Rows, name: str, n: int, k: int) -> Rows:
        values = stored.tensors[f"{name}.w"][0]
        if (scales := stored.tensors.get(f"{name}.s")) is not None:
            values = dequantize(values, scales[0], matrix_form(stored.ref, name, n, k).bits)
        if stored.ref.tensors[f"{name}.w"].by_stripe:
            values = values.reshape(shape.stripes, n, -1).swapaxes(0, 1).reshape(n, k)
        y: Rows = x @ values.T + stored.tensors.get(f"{name}.b", 0)
        return y

    first, last = expert_matrices(shape)
    pairs, activation = linear(x, *first), shape.activation
    limit = activation.limit or np.inf
    gate, up = np.minimum(pairs[:, ::2], limit), np.clip(pairs[:, 1::2], -limit, limit)
    sigmoid = (1 + np.tanh(activation.alpha * gate * (1 + activation.cubic * gate**2) / 2)) / 2
    return linear(gate * sigmoid * (up + activation.beta), *last)
