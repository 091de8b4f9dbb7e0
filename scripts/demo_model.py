"""Makes the demo's offline model, and runs an expert of any model in plain ONNX Runtime."""

import tempfile
from pathlib import Path

import numpy as np

from coeld.engine.model.graphs import some_experts
from coeld.engine.model.verification import relative_error
from coeld.engine.model.weights import Weights
from coeld.store.shape import BlobRef, Shape
from coeld.store.store import Store
from coeld.wire.pruning import Schedule
from lab.models import small_moe
from lab.models.importing import import_file

ABOUT = (
    f"The model is made here: a Mixture of Experts with {small_moe.LAYERS} layers of "
    f"{small_moe.EXPERTS} experts, and random int8 weights. Its text is meaningless letters, and "
    "shows only whether two answers are equal. Its pruning schedule is set by hand, where a "
    "trained model's is measured. The daemons, MQTT, the auction and the kill are real."
)
_LEAVING_PERCENTS = (0,) * (small_moe.LAYERS - 5) + (50,) * 4
SCHEDULE = Schedule(
    kl_budget=0.01,
    experts=tuple(small_moe.TOP_K * (100 - percent) // 100 for percent in _LEAVING_PERCENTS),
    page_percent=0,
    mixer_percents=_LEAVING_PERCENTS,
    expert_percents=_LEAVING_PERCENTS,
)


def install_offline_model(store: Store) -> None:
    if small_moe.NAME not in store.names():
        store.create()
        with tempfile.TemporaryDirectory(dir=store.root.parent) as folder:
            import_file(store, small_moe.write(Path(folder, "model.gguf")), small_moe.NAME)


def error_of_kernels(store: Store, shape: Shape, expert: BlobRef) -> float:
    """Return the largest relative error of an output row against the expert's own ONNX graph."""
    import onnxruntime

    def gates(x: np.ndarray) -> np.ndarray:
        return np.ones((len(x), 1), np.float32)

    session = onnxruntime.InferenceSession(store.blob_path(expert))
    kernels = some_experts(shape, [Weights(expert, store.tensors(expert))])
    return relative_error(
        lambda x: kernels(x, gates(x)),
        lambda x: session.run(["y"], {"x": x, "gate": gates(x)})[0],
        shape.hidden,
    )
