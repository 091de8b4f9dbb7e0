"""Keeps ONNX Runtime's integer matrix products exact on every processor.

On x86 with AVX2 or AVX-512 but without VNNI, `MatMulInteger` of uint8 activations and int8 weights
adds pairs of products in 16 bits, which saturates. Its kernel for uint8 weights does not, so there
a graph is rewritten as it is opened: each matrix gets a zero point of 128 just before it is used.

ONNX Runtime's own remedy, `session.x64quantprecision`, copies all weights out of their mapping,
takes twice their size while it does so, and also slows down processors with VNNI.
"""

from functools import cache
from typing import Final

import numpy as np
import onnxruntime as ort

from coeld.engine.worker.onnx_edits import EncodedNode, with_nodes_replaced
from coeld.engine.worker.thread_pool import pooled_options
from coeld.store import onnx_messages
from coeld.store.onnx_blobs import OPSETS
from coeld.store.onnx_messages import INT8, INT32, UINT8, OnnxNode, Value

PROBE_SIZE: Final = 16


@cache
def signed_weights_saturate() -> bool:
    """Try the largest product on this processor. Call it after `start_pool`."""
    square = PROBE_SIZE, PROBE_SIZE
    node = OnnxNode("MatMulInteger", ["x", "weights"], ["sums"])
    inputs = [Value("x", UINT8, square), Value("weights", INT8, square)]
    model = onnx_messages.model("probe", [node], inputs, [Value("sums", INT32, square)], OPSETS)
    options = pooled_options()
    session = ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])
    feed = {"x": np.full(square, 255, np.uint8), "weights": np.full(square, 127, np.int8)}
    return bool((session.run(None, feed)[0] != PROBE_SIZE * 255 * 127).any())


def with_unsigned_weights(model: bytes) -> bytes:
    """Rewrite a serialized encoder so that its `MatMulInteger` nodes multiply uint8 by uint8."""
    return with_nodes_replaced(model, "MatMulInteger", _unsigned_product)


def _unsigned_product(node: EncodedNode) -> bytes:
    (x, weights, x_zero), (sums,) = node.inputs, node.outputs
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
    return onnx_messages.graph("encoder", nodes, constants={middle: np.array(128, np.uint8)})
