"""Integer matrix products of encoders are exact, also on AVX2 without VNNI."""

import platform
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from coeld.engine.worker import encoder
from coeld.engine.worker.integer_products import signed_weights_saturate
from coeld.importing.encoders.encoder_graph import BLOCK
from coeld.importing.encoders.graph_builder import GraphBuilder
from coeld.store.onnx_blobs import ACCURACY, MICROSOFT
from coeld.store.onnx_messages import FLOAT, OnnxNode, Value

K, N = 256, 96
ROOT = Path(__file__).parents[4]
CPUINFO = Path("/proc/cpuinfo").read_text()


class Product(GraphBuilder):
    """One product with external weights, whose scales are 1 for the activations used here."""

    def __init__(self, weights: np.ndarray, operator: str) -> None:
        super().__init__()
        if operator == "MatMulInteger":  # as in vision encoders
            self._nodes.append(
                OnnxNode("DynamicQuantizeLinear", ["x"], ["levels", "scale", "zero"])
            )
            matrix = self._weight("w", "i1", (K, N), lambda: [weights])
            self.output = self._op("Cast", self._op(operator, "levels", matrix, "zero"), to=FLOAT)
        else:  # as in embedding models and rerankers
            blocks = N, K // BLOCK
            levels = self._weight("w", "u1", (*blocks, BLOCK), lambda: [weights.T + 128])
            scales = self._weight("s", "f4", blocks, lambda: [np.ones(blocks)])
            form = {"K": K, "N": N, "bits": 8, "block_size": BLOCK, "accuracy_level": ACCURACY}
            self.output = self._op(operator, "x", levels, scales, domain=MICROSOFT, **form)

    def write(self, folder: Path) -> Path:
        (folder / "weights").write_bytes(b"".join(self.weight_pieces()))
        values = [Value("x", FLOAT, ["n", K])], Value(self.output, FLOAT, ["n", N])
        (folder / "graph").write_bytes(self._model(*values, ["weights"]))
        return folder / "graph"


def extreme_weights() -> np.ndarray:
    weights = np.random.default_rng(0).integers(-128, 128, (K, N))
    weights[:, 0], weights[:, 1] = 127, -128
    return weights


@pytest.fixture(params=["as needed", "rewritten"])
def any_processor(request, monkeypatch) -> None:
    if request.param == "rewritten":
        monkeypatch.setattr(encoder, "signed_weights_saturate", lambda: True)


@pytest.mark.usefixtures("any_processor")
@pytest.mark.parametrize("prepack", [False, True])
@pytest.mark.parametrize("operator", ["MatMulInteger", "MatMulNBits"])
def test_sums_of_the_largest_products_are_exact(tmp_path, operator, prepack) -> None:
    weights = extreme_weights()
    session = encoder.open_graph(Product(weights, operator).write(tmp_path), prepack)
    for rows in (1, 2, 37):
        x = np.random.default_rng(rows).integers(-127, 128, (rows, K))
        x[0], x[:, ::BLOCK] = 127, 127
        x[0, -1] = -128 if operator == "MatMulInteger" else -127
        (sums,) = session.run(None, {"x": x.astype(np.float32)})
        np.testing.assert_array_equal(sums, x @ weights)


@pytest.mark.usefixtures("any_processor")
def test_weights_stay_in_their_mapping(tmp_path) -> None:
    graph = Product(extreme_weights(), "MatMulInteger").write(tmp_path)
    session = encoder.open_graph(graph, prepack=False)
    with (tmp_path / "weights").open("r+b") as file:
        file.write(bytes(K * N))
    (sums,) = session.run(None, {"x": np.ones((2, K), np.float32)})
    assert not sums.any(), "the session has a copy"


@pytest.mark.skipif(
    platform.machine() == "x86_64" and "_vnni" not in CPUINFO, reason="needs VNNI or Arm"
)
def test_graphs_are_not_rewritten_for_vnni_or_arm() -> None:
    assert not signed_weights_saturate()


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="x86 only")
@pytest.mark.skipif(not shutil.which("qemu-x86_64"), reason="needs qemu-user")
@pytest.mark.parametrize(("cpu", "saturates"), [("Haswell", True), ("Nehalem", False)])
def test_encoders_are_exact_on_older_processors(tmp_path, monkeypatch, cpu, saturates) -> None:
    monkeypatch.delenv("OPENBLAS_CORETYPE", raising=False)

    def emulated(*arguments: str) -> str:
        command = "qemu-x86_64", "-cpu", cpu, sys.executable, *arguments
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    probe = (
        "from coeld.engine.worker.thread_pool import start_pool; start_pool(1)\n"
        "from coeld.engine.worker.integer_products import signed_weights_saturate\n"
        "print(signed_weights_saturate())"
    )
    assert emulated("-c", probe) == f"{saturates}\n"
    files = __file__, "tests/golden/test_vision.py", "tests/golden/test_encoders.py"
    chosen = "largest_products or their_mapping or int8_embeddings or eight_bits or format_1"
    emulated("-m", "pytest", "-q", f"--basetemp={tmp_path}", *files, "-k", chosen)
