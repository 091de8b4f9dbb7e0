"""Serializes ONNX models, with as much of onnx.proto as graphs and blobs need.

The onnx package writes the same bytes, as tests check. But it takes 17 MB, and longer to import
than everything else in an engine, so nothing that users run depends on it.
"""

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

FLOAT, UINT8, INT8, INT32, INT64, BOOL, FLOAT16, BFLOAT16 = 1, 2, 3, 6, 7, 9, 10, 16
"""These are values of TensorProto.DataType."""
DTYPES: Final = {
    np.dtype(np.float32): FLOAT,
    np.dtype(np.uint8): UINT8,
    np.dtype(np.int8): INT8,
    np.dtype(np.int32): INT32,
    np.dtype(np.int64): INT64,
    np.dtype(np.float16): FLOAT16,
}
VARINT, LENGTH, FIXED32 = 0, 2, 5
"""These are protobuf's wire types."""
IR_VERSION: Final = 10


@dataclass(slots=True)
class OnnxNode:
    op: str
    inputs: list[str]
    outputs: list[str]
    domain: str = ""
    attributes: Mapping[str, Any] = field(default_factory=dict)
    """Each value is an int, a float, a str, a sequence of int, or the bytes of a `graph`."""


@dataclass(slots=True)
class Value:
    """Describes an input or output tensor of a graph. Each dimension is a number or a name."""

    name: str
    dtype: int
    shape: Sequence[int | str]


def varint(value: int) -> bytes:
    """Encodes seven bits a byte, the lowest first. Negative numbers take 64 bits."""
    if 0 <= value <= 0x7F:
        return value.to_bytes()
    value, out = value & 0xFFFF_FFFF_FFFF_FFFF, bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def member(number: int, value: int | float | str | bytes) -> bytes:
    """Encodes one field of a message. A nested message is passed as bytes."""
    if isinstance(value, int):
        return varint(number << 3 | VARINT) + varint(value)
    if isinstance(value, float):
        return varint(number << 3 | FIXED32) + struct.pack("<f", value)
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | LENGTH) + varint(len(data)) + data


def members(number: int, values: Sequence[int | str | bytes]) -> bytes:
    return b"".join(member(number, value) for value in values)


def tensor(name: str, dtype: np.dtype[Any], shape: Sequence[int]) -> bytes:
    """Encodes a TensorProto without its data. NumPy has no bfloat16, so uint16 stands for it."""
    kind = BFLOAT16 if dtype == np.uint16 else DTYPES[dtype]
    return members(1, shape) + member(2, kind) + member(8, name)


def external_initializer(name: str, dtype: np.dtype[Any], shape: Sequence[int]) -> bytes:
    """Encodes a ModelProto that only declares an initializer whose data lies outside the model.
    Appending it to a model adds that initializer."""
    location = member(1, "location") + member(2, name)
    return member(7, member(5, tensor(name, dtype, shape) + member(13, location) + member(14, 1)))


def model(
    name: str,
    nodes: Sequence[OnnxNode],
    inputs: Sequence[Value],
    outputs: Sequence[Value],
    opsets: Mapping[str, int],
    constants: Mapping[str, NDArray[Any]] | None = None,
) -> bytes:
    """Encodes a ModelProto."""
    body = graph(name, nodes, inputs, outputs, constants)
    versions = [member(1, domain) + member(2, version) for domain, version in opsets.items()]
    return member(1, IR_VERSION) + member(2, "coeld") + member(7, body) + members(8, versions)


def graph(
    name: str,
    nodes: Sequence[OnnxNode],
    inputs: Sequence[Value] = (),
    outputs: Sequence[Value] = (),
    constants: Mapping[str, NDArray[Any]] | None = None,
) -> bytes:
    """Encodes a GraphProto."""
    initializers = [
        tensor(key, value.dtype, value.shape) + member(9, value.tobytes())
        for key, value in (constants or {}).items()
    ]
    body = members(1, [_node(node) for node in nodes]) + member(2, name) + members(5, initializers)
    body += members(11, [_value(each) for each in inputs])
    return body + members(12, [_value(each) for each in outputs])


def value_info(value: Value) -> bytes:
    """Encodes a GraphProto that only states the type and shape of an inner tensor."""
    return member(13, _value(value))


def _node(node: OnnxNode) -> bytes:
    attributes = [_attribute(name, value) for name, value in sorted(node.attributes.items())]
    head = members(1, node.inputs) + members(2, node.outputs) + member(4, node.op)
    return head + members(5, attributes) + (member(7, node.domain) if node.domain else b"")


def _attribute(name: str, value: int | float | str | bytes | Sequence[int]) -> bytes:
    if isinstance(value, int):
        data, kind = member(3, value), 2
    elif isinstance(value, float):
        data, kind = member(2, value), 1
    elif isinstance(value, str):
        data, kind = member(4, value), 3
    elif isinstance(value, bytes):
        data, kind = member(6, value), 5
    else:
        data, kind = members(8, value), 7
    return member(1, name) + data + member(20, kind)


def _value(value: Value) -> bytes:
    lengths = [member(1 if isinstance(n, int) else 2, n) for n in value.shape]
    shaped = member(1, value.dtype) + member(2, members(1, lengths))
    return member(1, value.name) + member(2, member(1, shaped))
