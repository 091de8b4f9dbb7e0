"""Writes each part of a model as a blob: a valid ONNX model whose weights are aligned in the file.

Anyone can open a blob with onnxruntime and run it alone: an expert's computes that expert, all
others apply their matrices, one input and output each. The engine does not run them: it maps the
file and reads the weights in place, into graphs that span layers. That needs each weight at a
multiple of 64 bytes, and large ones at the beginning of a page. Protobuf offers no alignment, but
two of its rules give it: a message may be written in pieces, to be merged by the reader, and of a
repeated single field the last one counts. So a blob is the serialised graph, then for each weight
one more piece of the model: a `doc_string` of as many spaces as the alignment takes, and a `graph`
with that one initializer.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from coeld.store import onnx_messages
from coeld.store.onnx_messages import FLOAT, FLOAT16, OnnxNode, Value, varint
from coeld.store.onnx_tiled import TiledGraph
from coeld.store.shape import ALIGN, DOWN, PAGE, Activation, MatrixFormat, Shape, TensorRef
from coeld.store.tile_formats import TILE_FORMATS, TILE_ROWS
from coeld.store.tiles import Tiled

Weights = Mapping[str, Any]
"""Maps names in the blob to `Tiled`, or arrays of uint8, float32 or uint16 (bfloat16). A matrix `x`
is `x.w` and perhaps `x.s`."""

ACCURACY: Final = 4
"""Activations are quantised to int8 per block: several times faster than float32."""
FLOAT_BITS: Final = 32
FLOAT_FORM: Final = MatrixFormat(FLOAT_BITS, 0)

BY_STRIPE: Final = ".by_stripe"
"""This suffix marks an initializer that the graph reorders first."""

MICROSOFT: Final = "com.microsoft"
OPSETS: Final = {"": 21, MICROSOFT: 1}

# Protobuf tags (field number << 3 | wire type 2) of onnx.proto3.
MODEL_DOC_STRING: Final = b"\x32"
MODEL_GRAPH: Final = b"\x3a"
GRAPH_INITIALIZER: Final = b"\x2a"
TENSOR_RAW_DATA: Final = b"\x4a"


@dataclass(frozen=True, slots=True)
class Blob:
    """Holds the pieces of a file to be written, and the positions of its weights."""

    pieces: Sequence[bytes | memoryview]
    tensors: dict[str, TensorRef]


def expert_blob(weights: Weights, shape: Shape) -> Blob:
    """Builds a blob that maps x (n, H) and gate (n, 1) to y (n, H), the expert's output times the
    gate."""
    stripes = shape.stripes
    tiled = "fc1.w" not in weights
    if tiled or shape.activation.cubic:  # QMoE has no GeGLU
        model = _tiled_expert_model(shape, tuple(_refs(weights).items()))
    else:
        model = _expert_model(shape, _expert_nodes(weights, shape), {}, _refs(weights))
    down = {name: describe(weights[name])[0] for name in DOWN if name in weights and stripes > 1}
    return append_weights(
        model, weights, {n: by_stripe(a, tiled, stripes) for n, a in down.items()}
    )


def by_stripe(down: NDArray[Any], tiled: bool, stripes: int) -> NDArray[Any]:
    """Returns a view (stripes, rows, columns) of a tensor in DOWN."""
    return down.reshape(down.shape[0 if tiled else 1], stripes, -1).swapaxes(0, 1)


def empty_blobs(shape: Shape, layer: int) -> list[Blob]:
    """Returns the lots of one of `Shape.dense_layers`. Each holds its number, so that no two are
    alike."""
    numbers = range(layer * shape.experts, (layer + 1) * shape.experts)
    return [linear_blob("empty", {"empty": np.array([n], np.float32)}) for n in numbers]


def _refs(weights: Weights) -> dict[str, TensorRef]:
    return {name: describe(weight)[1] for name, weight in weights.items()}


@lru_cache(maxsize=4)
def _tiled_expert_model(shape: Shape, tensors: tuple[tuple[str, TensorRef], ...]) -> bytes:
    """The result is cached, since serializing the graph takes as long as converting an expert."""
    graph = TiledGraph(dict(tensors))
    graph.expert("x", "gate", shape.activation, "y")
    return _expert_model(shape, graph.nodes, graph.constants, dict(tensors))


def _expert_model(
    shape: Shape, nodes: list[OnnxNode], constants: Weights, tensors: Mapping[str, TensorRef]
) -> bytes:
    for name in (name for name in DOWN if name in tensors and shape.stripes > 1):
        rows, sizes = f"{name}.rows", f"{name}.shape"
        transposed = OnnxNode(
            "Transpose", [name + BY_STRIPE], [rows], attributes={"perm": [1, 0, 2]}
        )
        nodes = [transposed, OnnxNode("Reshape", [rows, sizes], [name]), *nodes]
        constants = {**constants, sizes: np.array(tensors[name].shape, np.int64)}
    inputs = [_floats("x", "n", shape.hidden), _floats("gate", "n", 1)]
    outputs = [_floats("y", "n", shape.hidden)]
    return onnx_messages.model("expert", nodes, inputs, outputs, OPSETS, constants)


def _expert_nodes(weights: Weights, shape: Shape) -> list[OnnxNode]:
    """Builds the QMoE or MoE node of one expert. MoE takes no gate, so a multiplication follows it.
    At 3 bits, QMoE needs all floats in half precision."""
    parts = "wsb" if "fc1.s" in weights else "wb"
    names = ["x", "gate", *(f"{matrix}.{part}" for matrix in ("fc1", "fc2") for part in parts)]
    inputs = [name if name in weights or name in ("x", "gate") else "" for name in names]
    options = _moe_attributes(shape.activation)
    if "fc1.s" not in weights:
        node = OnnxNode("MoE", inputs, ["plain"], MICROSOFT, options)
        return [node, OnnxNode("Mul", ["plain", "gate"], ["y"])]
    bits = 8 * weights["fc1.w"].shape[-1] // shape.hidden
    inputs += [""] * 6 + ["gate"]
    options |= {
        "expert_weight_bits": bits,
        "block_size": shape.hidden // weights["fc1.s"].shape[-1],
        "accuracy_level": ACCURACY,
    }
    if bits != 3:
        return [OnnxNode("QMoE", inputs, ["y"], MICROSOFT, options)]
    floats = sorted({name for name in inputs if name and not name.endswith(".w")})
    options["weights_prepacked"] = 0  # also wanted at 3 bits only
    half = [f"{name}.half" if name in floats else name for name in inputs]
    return [
        *(OnnxNode("Cast", [x], [f"{x}.half"], attributes={"to": FLOAT16}) for x in floats),
        OnnxNode("QMoE", half, ["y.half"], MICROSOFT, options),
        OnnxNode("Cast", ["y.half"], ["y"], attributes={"to": FLOAT}),
    ]


def _moe_attributes(activation: Activation) -> dict[str, Any]:
    """Returns the node's attributes, with alpha and beta explicit, and a limit only if there is
    one."""
    found = {
        "k": 1,
        "activation_type": "swiglu",
        "swiglu_fusion": 1,
        "normalize_routing_weights": 0,
        "activation_alpha": activation.alpha,
        "activation_beta": activation.beta,
    }
    return found | ({"swiglu_limit": activation.limit} if activation.limit else {})


def linear_blob(name: str, weights: Weights, form: MatrixFormat = FLOAT_FORM) -> Blob:
    """Builds a blob that maps m.in (n, K) to m.out (n, N) for every matrix `m`, with its bias, and
    outputs other weights unchanged. The quantized row-major matrices have the bits of `form`."""
    graph = TiledGraph(_refs(weights))
    nodes, inputs, outputs = graph.nodes, [], []
    for key, value in weights.items():
        matrix, _, end = key.rpartition(".")
        if isinstance(value, Tiled):
            tiles, blocks, _bytes = value.data.shape
            inputs.append(_floats(f"{matrix}.in", "n", blocks * TILE_FORMATS[value.format].block))
            outputs.append(_floats(f"{matrix}.out", "n", tiles * TILE_ROWS))
            graph.linear(f"{matrix}.in", matrix, f"{matrix}.out")
        elif end == "w":
            scale = weights.get(f"{matrix}.s")
            n = value.shape[0]
            own = None if scale is None else form._replace(block=8 * value.shape[2] // form.bits)
            k = value.shape[1] * (own.block if own else 1)
            inputs.append(_floats(f"{matrix}.in", "n", k))
            outputs.append(_floats(f"{matrix}.out", "n", n))
            nodes += _linear(matrix, n, k, own, weights)
        elif end not in ("s", "b"):
            outputs.append(_floats(f"{key}.out", *value.shape))
            nodes.append(OnnxNode("Identity", [key], [f"{key}.out"]))
    model = onnx_messages.model(name, nodes, inputs, outputs, OPSETS, graph.constants)
    return append_weights(model, weights)


def _linear(
    name: str, n: int, k: int, form: MatrixFormat | None, weights: Weights
) -> list[OnnxNode]:
    x, product, out = f"{name}.in", f"{name}.product", f"{name}.out"
    biased = f"{name}.b" in weights
    y = product if biased else out
    w = f"{name}.w"
    casts = []
    if weights[w].dtype == np.uint16:
        casts.append(OnnxNode("Cast", [w], [f"{w}.float"], attributes={"to": FLOAT}))
        w = f"{w}.float"
    if form is None:
        node = OnnxNode("Gemm", [x, w], [y], attributes={"transB": 1})
    else:
        options = {
            "K": k,
            "N": n,
            "bits": form.bits,
            "block_size": form.block,
            "accuracy_level": ACCURACY,
        }
        node = OnnxNode("MatMulNBits", [x, w, f"{name}.s"], [y], MICROSOFT, options)
    return [*casts, node, OnnxNode("Add", [y, f"{name}.b"], [out])] if biased else [*casts, node]


def _floats(name: str, *dims: int | str) -> Value:
    return Value(name, FLOAT, dims)


def describe(weight: Tiled | NDArray[Any]) -> tuple[NDArray[Any], TensorRef]:
    """Returns a weight's array, and its entry in a manifest with offset 0."""
    if isinstance(weight, Tiled):
        data, fmt, multiplier = weight
        return data, TensorRef("uint8", data.shape, 0, fmt, multiplier)
    if weight.dtype == np.uint16:
        return weight, TensorRef("bfloat16", weight.shape, 0)
    return weight, TensorRef("uint8" if weight.dtype == np.uint8 else "float32", weight.shape, 0)


def append_weights(model: bytes, weights: Weights, striped: Weights = MappingProxyType({})) -> Blob:
    """Appends the weights to a serialized model as initializers. Those in `striped` are stored in
    that arrangement."""
    pieces: list[bytes | memoryview] = [model]
    at = len(model)
    refs = {}
    for name, weight in weights.items():
        value, ref = describe(weight)
        raw = np.ascontiguousarray(striped.get(name, value), value.dtype.newbyteorder("<"))
        stored_name = name + BY_STRIPE if name in striped else name
        tensor = onnx_messages.tensor(stored_name, raw.dtype, raw.shape)
        tensor += TENSOR_RAW_DATA + varint(raw.nbytes)
        initializer = GRAPH_INITIALIZER + varint(len(tensor) + raw.nbytes) + tensor
        head = MODEL_GRAPH + varint(len(initializer) + raw.nbytes) + initializer
        paged = raw.nbytes >= PAGE and raw.nbytes % PAGE == 0 and not ref.format
        pad = _padding(at + len(head), PAGE if paged else ALIGN)
        at += len(pad) + len(head)
        refs[name] = replace(ref, offset=at, by_stripe=name in striped)
        pieces += [pad, head, raw.reshape(-1).view(np.uint8).data]
        at += raw.nbytes
    return Blob(pieces, refs)


def _padding(at: int, align: int) -> bytes:
    """Returns a doc_string field that advances `at` to a multiple of `align`."""
    for width in (1, 2, 3):  # of the varint that says how many spaces follow
        spaces = -(at + len(MODEL_DOC_STRING) + width) % align
        for count in (spaces, spaces + align):
            length = varint(count)
            if len(length) == width:
                return MODEL_DOC_STRING + length + b" " * count
    raise AssertionError(f"no padding for {at} to {align}")
