"""Experts on ONNX Runtime's CPU provider, against the native kernels."""

import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from coeld.engine.model.batch import Pruning, RowCount
from coeld.engine.model.experts import LotsDamaged
from coeld.engine.model.graphs import some_experts
from coeld.engine.model.native.sessions import CpuSession, IntegerExpert, IntegerProduct
from coeld.engine.model.ort import cpu, integer_experts
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import OnnxRuntimeError
from coeld.ids import Lot
from coeld.importing.importer import Precision
from coeld.store import slices
from coeld.store.store import Store
from lab.engines.layouts import Span
from lab.engines.span_devices import PROMPT, A, B, C, Device, gathered, routed
from lab.models.importing import import_file
from lab.models.quantized import write_granite
from lab.models.tiny_checkpoints import FAMILIES, write_folder
from lab.models.tiny_hybrids import HYBRIDS
from tests.harness.logits import assert_like_native
from tests.harness.open_models import on_backend


def imported(root: Path, family: str = "olmoe", **precision):
    source, store = write_folder(root / family, family), Store(root / "store")
    return import_file(store, source, "m", precision=Precision(**precision)), store


@pytest.fixture(scope="module")
def moe(stores):
    return stores("olmoe").manifest("tiny"), stores("olmoe")


@pytest.fixture
def device(moe, start):
    def make(node, backend="onnxruntime", model=moe) -> Device:
        made = start(*model, node)
        made.model.use_backend(backend)
        made.scheduler.speculate = False
        return made

    return make


def rows(request) -> int:
    return request.stats.rows[RowCount.ONNXRUNTIME]


def all_rows(shape, request) -> int:
    """In the last layer, only tokens with outputs reach the experts."""
    tokens = len(request.prompt) + request.generated - 1
    return shape.top_k * (tokens * (shape.layers - 1) + request.generated)


@pytest.fixture
def saturating(monkeypatch) -> None:
    """Stands for a processor on which no integer product is exact."""
    monkeypatch.setattr(integer_experts, "exact_level_type", lambda: None)


def kinds_of_sessions(model: OpenModel) -> set[type]:
    return {type(each) for held in model.experts.held.resident.values() for each in held.sessions}


@pytest.mark.usefixtures("saturating")
def test_without_exact_products_int8_experts_run_as_they_are_stored(moe) -> None:
    (manifest, store), opened = moe, set()

    def noting(blob, **options) -> CpuSession:
        opened.add(bytes(blob))
        return CpuSession(blob, **options)

    with patch.object(cpu, "CpuSession", noting):
        model = on_backend(*moe)
    stored = {store.blob_path(ref).read_bytes() for layer in manifest.experts for ref in layer}
    assert opened == stored
    assert_like_native(model, store)


def test_integer_products_that_differ_from_the_kernels_give_way_to_the_stored_graph(moe) -> None:
    def silenced(session, k, scales, bias) -> IntegerProduct:
        return IntegerProduct(session, k, 0 * scales, bias)

    assert integer_experts.exact_level_type()
    with patch.object(integer_experts, "IntegerProduct", silenced):
        model = on_backend(*moe)
    assert (kinds_of_sessions(model), model.backend.native_for) == ({CpuSession}, ())


def test_no_bit_of_a_token_depends_on_its_batch(moe) -> None:
    shape, model = moe[0].shape, on_backend(*moe)
    run = some_experts(shape, [model.experts.held.resident[Lot(1, at)] for at in range(2)])
    rng = np.random.default_rng(0)
    x = rng.standard_normal((70, shape.hidden)) * rng.uniform(0.1, 10, (70, 1))
    x[::9, 3] *= 1000
    gates = rng.integers(0, 3, (70, 2)) / 2
    alone = [run(row[None], own[None])[0] for row, own in zip(x, gates, strict=True)]
    assert np.array_equal(run(x, gates), alone)


def test_int8_experts_run_as_integer_products_and_are_in_memory_once(moe) -> None:
    store, model = moe[1], on_backend(*moe)
    assert kinds_of_sessions(model) == {IntegerExpert}
    assert not any(expert.tensors for expert in model.experts.held.resident.values())
    assert model.backend.describe() == "onnxruntime (CPU provider)"
    assert_like_native(model, store)
    model.drop(model.experts.lots)
    assert model.experts.resident_bytes == 0


@pytest.mark.parametrize("way", ["alone", "group", "pipeline"])
def test_each_request_of_a_batch_counts_its_own_rows_on_all_devices(moe, device, way) -> None:
    shape, devices = moe[0].shape, [device(A), device(B)]
    if way == "group":
        gathered(devices)
    elif way == "pipeline":
        routed(devices, [Span(A, 0, 1), Span(B, 1, shape.layers)])
    pruning = Pruning(2, 12, bytes([0] + [1] * (shape.layers - 2)))
    leaving = bytes([30] * (shape.layers - 1))
    pruning = pruning._replace(mixer_percents=leaving, expert_percents=leaving)
    pruned, exact = devices[0].submit(2, range(20, 40), pruning=pruning), devices[0].submit(5)
    devices[0].finish()
    fused, dropped = (pruned.stats.rows[kind] for kind in (RowCount.FUSED, RowCount.DROPPED))
    skipped = 10 * shape.top_k + (fused + dropped) * shape.slices
    assert fused > 0
    assert rows(pruned) == all_rows(shape, pruned) - skipped
    assert rows(exact) == all_rows(shape, exact)
    native = device(C, "native").ask(5)
    assert (native.tokens, rows(native)) == (exact.tokens, 0)


@pytest.mark.parametrize("asked", [0, 1])
def test_a_group_of_both_back_ends_agrees_and_outlives_either(moe, device, asked) -> None:
    devices = [device(A), device(B, "native")]
    leader, expected = devices[asked], devices[1].answer(6)
    gathered(devices)
    whole = leader.ask(6)
    assert (whole.listener.tokens, whole.stalls.durations_s) == (expected, [])
    assert 0 < rows(whole) < all_rows(moe[0].shape, whole)
    interrupted = leader.until(leader.submit(6), 2)
    devices[1 - asked].server.close()
    leader.finish()
    assert (interrupted.listener.tokens, len(interrupted.stalls.durations_s)) == (expected, 1)


@pytest.mark.parametrize(
    "family",
    [
        name if name == "qwen2_moe" else pytest.param(name, marks=pytest.mark.slow)
        for name in sorted({*FAMILIES, *HYBRIDS})
    ],
)
def test_every_family_computes_all_its_experts_there(stores, device, family) -> None:
    made = stores(family).manifest("tiny"), stores(family)
    one = device(A, model=made)
    assert one.model.backend.native_for == ()
    assert not one.model.experts.held.experts[..., :-2].any()  # no matrices, only sessions
    assert_like_native(one.model, made[1])
    prompts = PROMPT, PROMPT[:3]
    together = [one.submit(2, prompt) for prompt in prompts]
    one.finish()
    assert [*map(rows, together)] == [rows(one.ask(2, prompt)) for prompt in prompts]


@pytest.mark.parametrize(
    "kinds", ["Q4_0", *(pytest.param(k, marks=pytest.mark.slow) for k in ("Q4_K Q6_K Q8_0", "F16"))]
)
def test_stripes_run_in_generated_graphs(tmp_path, kinds) -> None:
    source, store = write_granite(tmp_path / "m.gguf", kinds.split()), Store(tmp_path)
    with patch.object(slices, "LOTS_MAX", 1):
        model = on_backend(import_file(store, source, "m"), store)
    assert (model.manifest.shape.stripes, model.backend.native_for) == (2, ())
    assert_like_native(model, store)


def test_stripes_of_8_bits_run_as_integer_products(tmp_path) -> None:
    source, store = write_granite(tmp_path / "m.gguf", ["F16"]), Store(tmp_path)
    with patch.object(slices, "LOTS_MAX", 1):
        model = on_backend(import_file(store, source, "m", precision=Precision(bits=8)), store)
    assert (model.manifest.shape.stripes, kinds_of_sessions(model)) == (2, {IntegerExpert})
    assert_like_native(model, store)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [2, 3, 4, 32])
def test_other_bit_widths_run_as_they_are_stored(tmp_path, bits) -> None:
    manifest, store = imported(tmp_path, "gpt_oss", bits=bits)
    model = on_backend(manifest, store)
    assert model.backend.native_for == ()
    assert_like_native(model, store)


def test_what_stays_native_for_lack_of_memory_is_named(moe) -> None:
    model = on_backend(*moe, requantized=[1])
    assert model.backend.native_for == ("requantized experts",)
    with closing(model.offloader):
        model.offloader.budget_bytes = moe[0].weights_bytes * 3 // 4
        model.measure_memory()
        model.offloader.settle()
        assert "native for experts that are read from disk" in model.backend.describe()
        assert_like_native(model, moe[1], requantized=[1])


@pytest.mark.usefixtures("saturating")
def test_experts_that_onnx_runtime_computes_wrongly_stay_native_and_are_named(moe) -> None:
    with patch.object(CpuSession, "run", lambda _self, x, _columns: 0 * x):
        model = on_backend(*moe)
    assert model.backend.native_for == (
        "experts in 8 bits: ONNX Runtime's results differ by 100 %",
    )
    assert not any(expert.sessions for expert in model.experts.held.resident.values())


@pytest.mark.usefixtures("saturating")
def test_a_check_that_fails_while_another_expert_is_opened_keeps_both_native(moe) -> None:
    with patch.object(cpu.CpuProvider, "open", side_effect=lambda source: source.weights()) as seen:
        on_backend(*moe)
    first, second = (call.args[0] for call in seen.call_args_list[:2])
    provider = cpu.CpuProvider(moe[0])

    def read_while_the_first_fails():
        assert not provider.open(first).sessions
        return second.model()

    with patch.object(CpuSession, "run", lambda _self, x, _columns: 0 * x):
        assert not provider.open(second._replace(model=read_while_the_first_fails)).sessions


def test_a_damaged_blob_is_reported_and_the_others_are_loaded(tmp_path) -> None:
    manifest, store = imported(tmp_path)
    path = store.blob_path(manifest.experts[1][2])
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[:-4] + b"flip")
    model = OpenModel(manifest, store)
    model.use_backend("onnxruntime")
    with pytest.raises(LotsDamaged) as damaged:
        model.hold_everything()
    assert damaged.value.lots == {*manifest.demand().lots()} - model.experts.lots == {Lot(1, 2)}


def test_a_session_reports_a_bad_model_or_input(moe) -> None:
    with pytest.raises(OnnxRuntimeError, match="protobuf"):
        CpuSession(b"no model")
    session = CpuSession(moe[1].blob_path(moe[0].experts[0][0]).read_bytes(), gated=True)
    with pytest.raises(OnnxRuntimeError, match="invalid dimensions"):
        session.run(np.ones((1, 3)), 3)


@pytest.mark.model
def test_the_manuals_example_rebuilds_an_original_expert(granite_store, tmp_path) -> None:
    """scripts/goldens_expert.py has computed the golden outputs from the original weights."""
    page = (Path(__file__).parents[2] / "docs/gpu.md").read_text()
    (code,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (tmp_path / ".local/share/coeld").mkdir(parents=True)
    (tmp_path / ".local/share/coeld/store").symlink_to(granite_store.root)
    golden = Path(__file__).with_name("granite_expert.npz")
    code += f"np.save('found.npy', expert(np.load({str(golden)!r})['states']))"
    command = sys.executable, "-c", code
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"HOME": str(tmp_path)}, check=True)
    with np.load(golden) as original:
        found, expected = np.load(tmp_path / "found.npy"), original["outputs"]
    assert np.linalg.norm(found - expected) < 0.03 * np.linalg.norm(expected)
