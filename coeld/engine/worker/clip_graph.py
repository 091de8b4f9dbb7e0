"""Rewrites a stored vision encoder, as it is opened, to compute a clip
(coeld.engine.serving.vision.clips).

Only attention mixes the patches of different tokens. So the distinct patches of all frames pass the
graph together, and each attention becomes a loop over the frames: a frame's new patches attend to
all of that frame's patches, whichever frame has brought them. No keys or values outlive their
layer, and a clip of one frame gives the same bits as the stored graph.
"""

from functools import partial

import numpy as np

from coeld.engine.worker.onnx_edits import EncodedNode, with_inputs, with_nodes_replaced
from coeld.store import onnx_messages
from coeld.store.onnx_messages import BOOL, FLOAT, INT64, OnnxNode, Value
from coeld.store.vision import Tower


def for_clips(tower: Tower, model: bytes) -> bytes:
    """Return a serialized encoder that takes `clip_inputs`, and gives each block's embedding."""
    inputs = [
        Value("frame_count", INT64, []),
        Value("frame_starts", INT64, ["frames", 1]),
        Value("frame_stops", INT64, ["frames", 1]),
        Value("frame_patches", INT64, ["frames", "patches"]),
    ]
    loop = partial(_by_frame, tower.hidden)
    return with_inputs(with_nodes_replaced(model, "MultiHeadAttention", loop), inputs)


def _by_frame(hidden: int, attention: EncodedNode) -> bytes:
    """Return the loop that replaces an attention node. Its tensors are (1, patches, hidden)."""
    (q, k, v), (y,) = attention.inputs, attention.outputs
    zero, one, empty = (f"{y}.{name}" for name in ("zero", "one", "empty"))
    select = [
        OnnxNode("Gather", ["frame_starts", "frame"], ["start"]),
        OnnxNode("Gather", ["frame_stops", "frame"], ["stop"]),
        OnnxNode("Gather", ["frame_patches", "frame"], ["seen"]),
        OnnxNode("Slice", [q, "start", "stop", one], ["q"]),
        OnnxNode("Gather", [k, "seen"], ["k"], attributes={"axis": 1}),
        OnnxNode("Gather", [v, "seen"], ["v"], attributes={"axis": 1}),
    ]
    collect = [
        OnnxNode("Concat", ["before", "y"], ["after"], attributes={"axis": 1}),
        OnnxNode("Identity", ["running"], ["continues"]),
    ]
    before, after = (Value(name, FLOAT, [1, name, hidden]) for name in ("before", "after"))
    inputs = [Value("frame", INT64, []), Value("running", BOOL, []), before]
    body = onnx_messages.graph("frame", select, inputs, [Value("continues", BOOL, []), after])
    body += attention.rewired(["q", "k", "v"], ["y"]) + onnx_messages.graph("frame", collect)
    nodes = [
        OnnxNode("Slice", [q, zero, zero, one], [empty]),
        OnnxNode("Loop", ["frame_count", "", empty], [y], attributes={"body": body}),
    ]
    constants = {zero: np.array([0]), one: np.array([1])}
    # ONNX Runtime infers no shape for a loop, and would fuse fewer of the operators after it.
    shape = onnx_messages.value_info(Value(y, FLOAT, [1, "n", hidden]))
    return onnx_messages.graph("encoder", nodes, constants=constants) + shape
