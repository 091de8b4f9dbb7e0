"""What is written as ONNX is what the onnx package writes, to the byte."""

from random import Random

import numpy as np
from onnx import TensorProto, helper, load_from_string, numpy_helper

from coeld.store.onnx_messages import DTYPES, OnnxNode, Value, external_initializer, model

OPSETS = {"": 21, "com.microsoft": 1}


def attributes(rng: Random) -> dict[str, int | float | str | list[int]]:
    made = [
        ("axis", rng.choice((-1, 0, 1, 300, 1 << 40))),
        ("epsilon", rng.choice((0.0, 1e-6, -2.5))),
        ("mode", rng.choice(("", "swiglu", "ü"))),
        ("perm", [rng.randint(-3, 200) for _ in range(rng.randint(1, 4))]),
    ]
    return dict(rng.sample(made, rng.randint(0, len(made))))


def test_models_are_those_of_the_onnx_package() -> None:
    for seed in range(300):
        rng = Random(seed)
        names = ["", "x", "a" * rng.randint(1, 300), "gate.w"]
        nodes = [
            OnnxNode(
                rng.choice(("MatMul", "Add")),
                rng.sample(names, rng.randint(0, 4)),
                rng.sample(names, rng.randint(1, 2)),
                rng.choice(("", "com.microsoft")),
                attributes(rng),
            )
            for _ in range(rng.randint(0, 5))
        ]
        values = [
            Value(name, rng.choice(list(DTYPES.values())), rng.choices((0, 1, 70_000, "n"), k=many))
            for many, name in enumerate(names)
        ]
        constants = {
            f"c{index}": np.full(rng.choices(range(1, 5), k=index), index, dtype)
            for index, dtype in enumerate(DTYPES)
        }
        theirs = helper.make_model(
            helper.make_graph(
                [
                    helper.make_node(
                        n.op, n.inputs, n.outputs, domain=n.domain or None, **n.attributes
                    )
                    for n in nodes
                ],
                "graph",
                [helper.make_tensor_value_info(v.name, v.dtype, v.shape) for v in values],
                [helper.make_tensor_value_info(v.name, v.dtype, v.shape) for v in values[:1]],
                [numpy_helper.from_array(value, name) for name, value in constants.items()],
            ),
            opset_imports=[helper.make_opsetid(*opset) for opset in OPSETS.items()],
            ir_version=10,
            producer_name="coeld",
        )
        ours = model("graph", nodes, values, values[:1], OPSETS, constants)
        assert ours == theirs.SerializeToString(deterministic=True), seed


def test_an_external_initializer_joins_those_of_the_model_before_it() -> None:
    head = model("m", [], [], [], OPSETS, {"zero": np.array(128, np.uint8)})
    tail = external_initializer("w", np.dtype(np.int8), (3, 200))
    zero, found = load_from_string(head + tail).graph.initializer
    assert zero.name == "zero"
    assert found == TensorProto(
        name="w",
        data_type=TensorProto.INT8,
        dims=(3, 200),
        data_location=TensorProto.EXTERNAL,
        external_data=[{"key": "location", "value": "w"}],
    )
