"""Edits serialized ONNX models without the onnx package.

Protobuf merges messages that are concatenated, so a part of a graph can stand in for a node.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from coeld.store import onnx_messages
from coeld.store.onnx_messages import LENGTH, Value, member, members

MODEL_GRAPH, GRAPH_NODE = 7, 1
NODE_INPUT, NODE_OUTPUT, NODE_OP = 1, 2, 4
"""These are field numbers of onnx.proto."""


class _Field(NamedTuple):
    """Holds a field of a protobuf message."""

    number: int
    body: bytes
    encoded: bytes
    """Holds the whole field, with its tag and length."""


class EncodedNode(NamedTuple):
    """Holds a NodeProto."""

    message: bytes

    @property
    def inputs(self) -> list[str]:
        return _texts(self.message, NODE_INPUT)

    @property
    def outputs(self) -> list[str]:
        return _texts(self.message, NODE_OUTPUT)

    def rewired(self, inputs: Sequence[str], outputs: Sequence[str]) -> bytes:
        """Return a graph that has only this node, with other inputs and outputs."""
        rest = b"".join(each.encoded for each in _fields(self.message) if each.number > NODE_OUTPUT)
        return member(
            GRAPH_NODE, members(NODE_INPUT, inputs) + members(NODE_OUTPUT, outputs) + rest
        )


def with_nodes_replaced(model: bytes, op: str, replace: Callable[[EncodedNode], bytes]) -> bytes:
    """Return the model with the graph `replace(node)` in place of each node of an operator."""

    def edited(field: _Field) -> bytes:
        matches = field.number == GRAPH_NODE and _texts(field.body, NODE_OP) == [op]
        return replace(EncodedNode(field.body)) if matches else field.encoded

    return b"".join(
        member(MODEL_GRAPH, b"".join(map(edited, _fields(field.body))))
        if field.number == MODEL_GRAPH
        else field.encoded
        for field in _fields(model)
    )


def with_inputs(model: bytes, inputs: Sequence[Value]) -> bytes:
    return model + member(MODEL_GRAPH, onnx_messages.graph("encoder", [], inputs))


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
