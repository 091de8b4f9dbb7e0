"""Builds blobs from float weights: reads, smooths and quantizes them.

Experts are processed one by one, so the largest thing in memory is one layer without its routed
experts, or one expert and the quantized stripes that wait for their lots.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.quantizer import quantize, quantize_tiled
from coeld.importing.families.drawing import Blueprint
from coeld.importing.families.family import Floats, TensorSource
from coeld.importing.quantize.allocation import Table, expert_bytes, trunk_bytes
from coeld.importing.quantize.calibration import CalibrationPass, neurons
from coeld.importing.quantize.stripes import lot_blobs, with_small_router, with_whole_bias
from coeld.store.onnx_blobs import FLOAT_BITS, Blob, linear_blob
from coeld.store.shape import (
    PAGE,
    Attention,
    MatrixFormat,
    Shape,
    expert_matrices,
    head_form,
    trunk_format,
    trunk_matrices,
)

Weights = dict[str, Any]


class Role(Enum):
    """Divides the matrices by the option that sets their width, and names them for people."""

    EXPERTS = "the experts"
    TRUNK = "attention and shared experts"
    ENDS = "the embedding and LM head"


@dataclass
class Requantizer:
    _plan: Blueprint
    _bits: Table
    _trunk_bits: int
    calibration: CalibrationPass | None = None
    """Without one, nothing is smoothed."""

    @property
    def rounds(self) -> bool:
        """Returns whether any weight is quantized."""
        return {self._trunk_bits, *(bits for row in self._bits for bits in row)} != {FLOAT_BITS}

    def rounded_bits(self, role: Role, _kind: str) -> set[int]:
        """Returns the widths that matrices of this role get. 32 keeps their values."""
        shape = self._plan.shape
        if role == Role.EXPERTS:
            return {bits for row in self._bits[shape.dense_layers :] for bits in row}
        head_bits = head_form(shape.hidden, self._trunk_bits).bits
        return {self._trunk_bits if role == Role.TRUNK else head_bits}

    def vocabulary_blob(self, name: str) -> Blob:
        """Builds the blob of the "head" or the "embedding"."""
        plan, form = self._plan, head_form(self._plan.shape.hidden, self._trunk_bits)
        weights = self._vocabulary_matrix(
            plan.head if name == "head" else plan.embedding, name, form
        )
        if name == "head":
            weights |= before_head(plan, form)
        return linear_blob(name, weights, form)

    def layer_blobs(self, layer: int) -> Iterator[Blob]:
        """Yields the trunk, then the lots in `built_order`."""
        plan, several = self._plan, self._weights(layer)
        form = MatrixFormat(self._trunk_bits, plan.block)
        trunk = trunk_weights(next(several), plan.shape, form, layer)
        yield linear_blob("trunk", with_small_router(trunk, plan.shape), form)
        del trunk
        yield from lot_blobs(plan, layer, self._parts(layer, several))

    def _parts(self, layer: int, experts: Iterator[dict[str, Floats]]) -> Iterator[Weights]:
        plan = self._plan
        for index, expert in enumerate(experts):
            for own, place in enumerate(plan.places(index)):
                form = MatrixFormat(self._bits[layer][place // plan.shape.stripes], plan.block)
                carried = self.calibration.carried(own) if self.calibration else (None, None)
                part = with_whole_bias(neurons(expert, own, plan.slices), expert, plan.shape)
                yield expert_weights(part, form, *carried)

    def weights_bytes(self) -> int:
        routed = range(self._plan.shape.dense_layers, self._plan.shape.layers)
        experts = sum(
            expert_bytes(self._plan, bits, at) for at in routed for bits in self._bits[at]
        )
        return experts + trunk_bytes(self._plan, self._trunk_bits)

    def padding_bytes(self) -> int:
        """Returns the padding on disk, where a tensor that fills whole pages begins at a page."""
        counts = [n * k for _name, n, k in expert_matrices(self._plan.shape)]
        widths = [
            width for row in self._bits for bits in row for width in (bits, 32 / self._plan.block)
        ]
        return PAGE * sum(count * width % (8 * PAGE) == 0 for width in widths for count in counts)

    def _weights(self, layer: int) -> Iterator[dict[str, Floats]]:
        """Calls `_read`, after the calibration has caught up with the layers of an earlier run."""
        if self.calibration:
            for earlier in range(self.calibration.layers, layer):
                for _ in self._read(earlier):
                    pass
        return self._read(layer)

    def _read(self, layer: int) -> Iterator[dict[str, Floats]]:
        """Yields a layer's trunk, then its experts (or dense block), smoothed, as float32."""
        plan, calibration = self._plan, self.calibration
        yield calibration.trunk(plan.trunk(layer)) if calibration else plan.trunk(layer)
        for index in plan.experts_of(layer):
            expert = plan.expert(layer, index)
            yield calibration.expert(index, expert) if calibration else expert

    def _vocabulary_matrix(self, source: TensorSource, name: str, form: MatrixFormat) -> Weights:
        vocab, hidden = source.shape
        bits, block = form
        if bits == FLOAT_BITS:
            return {f"{name}.w": source.read(self._plan.checkpoint)}
        w = np.empty((vocab, hidden // block, block), np.uint8)
        s = np.empty((vocab, hidden // block), np.float32)
        for start, rows in self._plan.rows(source):
            part = slice(start, start + len(rows))
            found, s[part] = quantize(rows, bits, block)
            w[part] = found.reshape(len(rows), -1, block)
        return {f"{name}.w": w, f"{name}.s": s}


def matrix(
    weight: NDArray[np.float32],
    name: str,
    form: MatrixFormat,
    importance: NDArray[np.float32] | None = None,
) -> Weights:
    """Stores a matrix (N, K) as QMoE and MoE read an expert's, or as MatMulNBits reads all others.
    5 and 6 bits are tiled."""
    of_expert = name in ("fc1", "fc2")
    if form.bits == FLOAT_BITS:
        return {f"{name}.w": weight[None] if of_expert else weight}
    if trunk_format(form.bits):
        return {f"{name}.w": quantize_tiled(weight, form.bits)}
    w, s = quantize(weight, form.bits, form.block, importance)
    if of_expert:
        return {f"{name}.w": w[None], f"{name}.s": s[None]}
    return {f"{name}.w": w.reshape(*s.shape, -1), f"{name}.s": s}


def before_head(plan: Blueprint, form: MatrixFormat) -> Weights:
    """Returns the tensors that make the LM head's input: its norm, and the gates of streams."""
    weights: Weights = {"norm": plan.norm.read(plan.checkpoint)}
    for gate, source in plan.output_gates.items():
        own = form._replace(block=min(form.block, plan.block))
        weights |= matrix(source.read(plan.checkpoint), gate, own)
    return weights


def trunk_weights(
    layer: dict[str, Floats], shape: Shape, form: MatrixFormat, at: int = 0
) -> Weights:
    """Quantizes a layer without its routed experts, under the names of the manifest."""
    tiled = bool(trunk_format(form.bits))
    if tiled and isinstance(mixer := shape.mixer(at), Attention):
        layer = _unfused(layer, mixer)
    matrices = {name for name, _, _ in trunk_matrices(shape, tiled, at)}
    weights: Weights = {}
    for name, value in layer.items():
        weights |= matrix(value, name, form) if name in matrices else {name: value}
    return weights


def _unfused(layer: dict[str, Floats], mixer: Attention) -> dict[str, Floats]:
    """Splits the fused qkv tensors into q, k and v."""
    ends = np.cumsum(mixer.projections)[:-1]
    return {
        name.replace("qkv", part): rows
        for name, value in layer.items()
        for part, rows in zip("qkv", np.split(value, ends if "qkv" in name else 1), strict=False)
    }


def expert_weights(
    expert: dict[str, Floats],
    form: MatrixFormat,
    into_gate: Floats | None = None,
    into_down: Floats | None = None,
) -> Weights:
    """Quantizes an expert under the names of the manifest. The rows of gate and up alternate.

    `into_gate` (H,) and `into_down` (I,) are the mean squares of what the matrices read.
    """

    def woven(gate: Floats, up: Floats) -> Floats:
        return np.stack([gate, up], 1).reshape(2 * len(gate), *gate.shape[1:])

    fc1 = woven(expert["gate"], expert["up"])
    weights: Weights = dict(matrix(fc1, "fc1", form, into_gate))
    if "gate.b" in expert:
        weights["fc1.b"] = woven(expert["gate.b"], expert["up.b"])[None]
    down = np.ascontiguousarray(expert["down"])
    weights |= matrix(down, "fc2", form, into_down)
    if "down.b" in expert:
        weights["fc2.b"] = expert["down.b"][None]
    return weights
