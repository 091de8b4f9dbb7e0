"""Keeps ONNX Runtime's integer matrix products exact on every processor.

On x86 with AVX2 or AVX-512 but without VNNI, `MatMulInteger` of uint8 activations and int8 weights
adds pairs of products in 16 bits, which saturates. Its kernel for uint8 weights does not, so there
a graph is rewritten as it is opened: each matrix gets a zero point of 128 just before it is used.

ONNX Runtime's own remedy, `session.x64quantprecision`, copies all weights out of their mapping,
takes twice their size while it does so, and also slows down processors with VNNI.
"""

from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

import numpy as np
import onnxruntime as ort

from coeld.store import onnx_messages
from coeld.store.onnx_blobs import OPSETS
from coeld.store.onnx_messages import INT8, INT32, LENGTH, UINT8, OnnxNode, Value, member

MODEL_GRAPH, GRAPH_NODE = 7, 1
NODE_INPUT, NODE_OUTPUT, NODE_OP = 1, 2, 4
"""These are field numbers of onnx.proto."""
PROBE_SIZE: Final = 16


class _Field(NamedTuple):
    """Holds a field of a protobuf message."""

    number: int
    body: bytes
    encoded: bytes
    """Holds the whole field, with its tag and length."""


@cache
def signed_weights_saturate() -> bool:
    """Try the largest product on this processor. Call it after `use_threads`."""
    square = PROBE_SIZE, PROBE_SIZE
    node = OnnxNode("MatMulInteger", ["x", "weights"], ["sums"])
    inputs = [Value("x", UINT8, square), Value("weights", INT8, square)]
    model = onnx_messages.model("probe", [node], inputs, [Value("sums", INT32, square)], OPSETS)
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    session = ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])
    feed = {"x": np.full(square, 255, np.uint8), "weights": np.full(square, 127, np.int8)}
    return bool((session.run(None, feed)[0] != PROBE_SIZE * 255 * 127).any())


def with_unsigned_weights(model: bytes) -> bytes:
    """Rewrite a serialized encoder so that its `MatMulInteger` nodes multiply uint8 by uint8."""
    return b"".join(
        member(MODEL_GRAPH, _rewritten_graph(field.body))
        if field.number == MODEL_GRAPH
        else field.encoded
        for field in _fields(model)
    )


def _rewritten_graph(graph: bytes) -> bytes:
    return b"".join(
        _rewritten_node(field) if field.number == GRAPH_NODE else field.encoded
        for field in _fields(graph)
    )


def _rewritten_node(node: _Field) -> bytes:
    """Return the fields of the graph that replace a node."""
    if _texts(node.body, NODE_OP) != ["MatMulInteger"]:
        return node.encoded
    x, weights, x_zero = _texts(node.body, NODE_INPUT)
    (sums,) = _texts(node.body, NODE_OUTPUT)
    names = "middle", "zero", "sign_bit", "flipped", "unsigned"
    middle, zero, sign_bit, flipped, unsigned = (f"{sums}.{name}" for name in names)
    # `zero` is always 128. It is computed from the activations so that ONNX Runtime converts the
    # matrices one at a time, and not all at once as constants.
    nodes = [
        OnnxNode("Clip", [x_zero, middle, middle], [zero]),
        OnnxNode("Cast", [zero], [sign_bit], attributes={"to": INT8}),
        OnnxNode("BitwiseXor", [weights, sign_bit], [flipped]),
        OnnxNode("Cast", [flipped], [unsigned], attributes={"to": UINT8}),
        OnnxNode("MatMulInteger", [x, unsigned, x_zero, zero], [sums]),
    ]
    patch = onnx_messages.model("encoder", nodes, [], [], {}, {middle: np.array(128, np.uint8)})
    return next(field.body for field in _fields(patch) if field.number == MODEL_GRAPH)


def _texts(message: bytes, number: int) -> list[str]:
    return [field.body.decode() for field in _fields(message) if field.number == number]


def _fields(message: bytes) -> Iterator[_Field]:
    """Split a protobuf message. Models, graphs and nodes have only varints and byte strings."""
    start = 0
    while start < len(message):
        tag, at = _varint(message, start)
        value, at = _varint(message, at)
        stop = at + value if tag & 7 == LENGTH else at
        yield _Field(tag >> 3, message[at:stop], message[start:stop])
        start = stop


def _varint(data: bytes, start: int) -> tuple[int, int]:
    """Return the number at `start`, and the position after it."""
    stop = start + 1
    while data[stop - 1] & 0x80:
        stop += 1
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data[start:stop])), stop
