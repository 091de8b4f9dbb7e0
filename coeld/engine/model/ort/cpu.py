"""Opens experts on ONNX Runtime's CPU provider, as sessions for each slice or stripe.

ONNX Runtime repacks the weights, so sessions replace them in memory. The operators run sessions
side by side, and add each output to the fixed-point sums as they do for the native kernels.

An expert gets the first of these graphs that suits it:

1. One of 8 bits becomes two integer products, if they are accurate (`integer_experts`).
2. A row-major expert runs as the ONNX model that is stored.
3. Other blobs cannot serve: a tiled or GeGLU expert's graph dequantizes all weights in each run, a
   striped lot mixes several experts, and a shared expert lies in the trunk. These get the operators
   and the weight format of the GPU.

The sessions use the C API, so that the kernels' threads can run them without the GIL.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import cache
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.model.experts import ExpertSource
from coeld.engine.model.graphs import part_graph, part_row
from coeld.engine.model.native.sessions import CpuSession
from coeld.engine.model.native.structs import format_address
from coeld.engine.model.ort.calibration import ERROR_MAX
from coeld.engine.model.ort.graphs import constant_expert
from coeld.engine.model.ort.integer_experts import integer_expert
from coeld.engine.model.ort.units import converted, part_unit, tiled_form
from coeld.engine.model.verification import relative_error
from coeld.engine.model.weights import Weights
from coeld.errors import OnnxRuntimeError
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, Shape, expert_matrices, form_name, matrix_form, tensor_bytes

SESSION_BYTES: Final = 100_000
"""A session takes this much beside its weights."""
BLOCK_BYTES: Final = 12
"""ONNX Runtime keeps a block's scale twice, and its product with the zero point."""


class CpuProvider:
    """Turns the experts of one model into sessions. It is thread-safe."""

    def __init__(self, manifest: Manifest) -> None:
        self._shape, self.memory_factor = manifest.shape, memory_factor(manifest)
        self._problems: dict[Hashable, str] = {}
        """Says of each kind of expert why it stays native, or "" once its results were right."""
        self._integers_are_right: dict[Hashable, bool] = {}

    @property
    def native_for(self) -> list[str]:
        return sorted({*self._problems.values()} - {""})

    def open(self, source: ExpertSource) -> Weights:
        """Return an expert as sessions; or as it is, if ONNX Runtime cannot compute its kind. The
        first of each kind is compared with the kernels. Raises what `source` raises."""
        kind = tuple((name, each.shape, each.format) for name, each in source.ref.tensors.items())
        if self._problems.get(kind):
            return source.weights()
        source = source._replace(
            weights=cache(source.weights), model=source.model and cache(source.model)
        )
        if self._integers_are_right.get(kind, True):
            with suppress(OnnxRuntimeError):
                if opened := self._in_integers(source, kind):
                    return opened
        try:
            sessions = self._sessions(source)
            if self._problems.get(kind) != "":  # also if another thread's check has just failed
                self._check(source, lambda x: sessions[0].run(x, self._shape.hidden))
                self._problems.setdefault(kind, "")
        except OnnxRuntimeError as exc:
            self._problems[kind] = (
                f"experts in {form_name(source.ref, *source.matrices[-1])}: {exc}"
            )
            return source.weights()
        return Weights(source.ref, {}, sessions)

    def _in_integers(self, source: ExpertSource, kind: Hashable) -> Weights | None:
        """Return None if the expert has to keep its blocks. Raises OnnxRuntimeError."""
        shape, experts = self._shape, []
        if source.model and runs_as_stored(shape, source.ref):
            weights = _in_place(source.ref, source.model())
        else:
            weights = source.weights()
        for row in source.rows(weights):
            if (expert := integer_expert(row, source.width, shape.hidden)) is None:
                return None
            experts.append(expert)
        opened = Weights(source.ref, {}, experts)
        if kind not in self._integers_are_right:
            try:
                self._check(source, part_graph(shape, part_row(opened, ()), source.width))
            except OnnxRuntimeError:
                self._integers_are_right[kind] = False
        return opened if self._integers_are_right.setdefault(kind, True) else None

    def _sessions(self, source: ExpertSource) -> list[CpuSession]:
        shape = self._shape
        if source.model and runs_as_stored(shape, source.ref):
            return [CpuSession(source.model(), gated=True)]
        weights, sessions = source.weights(), []
        for row in source.rows(weights):
            if (unit := part_unit(row, source.width, shape.hidden)) is None:
                raise OnnxRuntimeError("there is no graph for them")
            model = constant_expert(unit.matrices, shape.activation, converted(unit))
            sessions.append(CpuSession(model))
        return sessions

    def _check(self, source: ExpertSource, compute: Callable[[Rows], Rows]) -> None:
        weights, hidden = source.weights(), self._shape.hidden
        kernels = part_graph(self._shape, source.rows(weights)[0], source.width)
        error = relative_error(compute, kernels, hidden)
        if not error <= ERROR_MAX:
            raise OnnxRuntimeError(f"ONNX Runtime's results differ by {100 * error:.0f} %")


def _in_place(ref: BlobRef, blob: memoryview) -> Weights:
    tensors = {
        name: np.ndarray(tensor.shape, tensor.numpy_dtype, blob, tensor.offset)
        for name, tensor in ref.tensors.items()
    }
    return Weights(ref, tensors)


def runs_as_stored(shape: Shape, expert: BlobRef) -> bool:
    return not expert.tiled and shape.stripes == 1 and not shape.activation.cubic


def memory_factor(manifest: Manifest) -> float:
    """Estimate the memory of a model's sessions, over the stored size of its experts."""
    shape, stored, held = manifest.shape, 0, 0
    for layer in range(shape.dense_layers, shape.layers):
        ref = manifest.experts[layer][0]
        stored += tensor_bytes(ref)
        held += shape.stripes * SESSION_BYTES
        for name, n, k in expert_matrices(shape.of_layer(layer), ref.tiled):
            bits, block = matrix_form(ref, name, n, k)
            if fmt := ref.tensors[f"{name}.w"].format:
                bits, block = tiled_form(format_address(fmt, 1.0))
            held += n * k * bits // 8 + (n * k // block * BLOCK_BYTES if block else 0)
    return round(held / stored, 2)
