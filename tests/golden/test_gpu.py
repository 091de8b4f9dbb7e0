"""The real WebGPU provider, on SwiftShader. Its sessions forbid fallback to the CPU provider."""

import itertools
import json
import resource
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import psutil
import pytest

from coeld.engine.model import native
from coeld.engine.model.batch import RowCount
from coeld.engine.model.limits import EngineLimits
from coeld.engine.model.ort import accelerator, executor, units
from coeld.engine.model.ort.calibration import GpuCalibration
from coeld.engine.model.ort.client import Client
from coeld.engine.model.ort.providers import CPU, WEBGPU
from coeld.engine.serving.bench.gpu import force_gpu
from coeld.engine.serving.bench.measure import compare, logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.host.memory import read_memory
from coeld.importing.importer import Precision
from coeld.store import slices
from coeld.store.store import Store
from lab.engines.layouts import Span
from lab.engines.span_devices import PROMPT, A, B, Device, gathered, routed
from lab.models.importing import import_file
from lab.models.quantized import write_granite
from lab.models.tiny_checkpoints import FAMILIES, write_folder
from lab.models.tiny_hybrids import HYBRIDS, write_hybrid
from lab.sizes import sized
from lab.waiting import WAIT_S, until
from tests.conftest import GRANITE
from tests.harness import swiftshader

ROUNDING = 0.04
"""Logits differ: the CPU rounds activations to int8 for each matrix, the GPU otherwise or not."""
ONE_OF_EACH_KIND = "llama", "gemma4_edge", "lfm2_moe", "qwen3_5_moe", "qwen4_moe"
PATIENT = EngineLimits(gpu_start_s=600, gpu_calibration_s=600, gpu_reply_s=600)
"""SwiftShader compiles and computes on the host's CPU, which may be busy."""


@pytest.fixture(scope="module", autouse=True)
def provider():
    with patch.dict("os.environ", swiftshader.environment()):
        yield


@pytest.fixture(scope="module")
def moe(tmp_path_factory):
    """Routed experts and a shared one, and attention with biases."""
    root = tmp_path_factory.mktemp("moe")
    store = Store(root / "store")
    return import_file(store, write_folder(root / "moe", "qwen2_moe"), "moe"), store


@pytest.fixture(scope="module")
def cpu(moe):
    with closing(Device(*moe, B, moe[0].demand().lots())) as device:
        yield device


@pytest.fixture(scope="module")
def gpu(moe):
    device = Device(*moe, A, moe[0].demand().lots(), limits=PATIENT)
    with closing(device), closing(device.model.gpu):
        device.model.use_gpu("on")
        assert device.model.gpu.status.state == "active", device.model.gpu.status.reason
        yield device


def logits(model: OpenModel, count: int = len(PROMPT)) -> np.ndarray:
    return logits_of(model, range(5, 5 + count), range(count))


def error(found: np.ndarray, expected: np.ndarray) -> float:
    """Return the median token's error: a rare one is routed to another expert."""
    return np.median(np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1))


def passes(request) -> tuple[int, int]:
    return request.stats.prefill_usage.gpu_passes, request.stats.decode_usage.gpu_passes


def opened(manifest, store, requantized=()) -> OpenModel:
    model = OpenModel(manifest, store, limits=PATIENT)
    model.hold_everything(requantized)
    return model


def test_a_moe_answers_with_all_large_matrices_on_the_gpu(moe, gpu, cpu) -> None:
    calls, traffic = gpu.model.runner.gpu.calls, gpu.model.gpu.traffic
    assert 0 < error(logits(gpu.model), logits(cpu.model)) < ROUNDING
    assert gpu.model.runner.gpu.calls - calls == 3 * moe[0].shape.layers + 1
    request, plain = gpu.ask(4), cpu.ask(4)
    assert (request.tokens, passes(request), passes(plain)) == (plain.tokens, (1, 3), (0, 0))
    shape = moe[0].shape
    rows = (shape.top_k + moe[0].shared_slices) * ((len(PROMPT) + 3) * (shape.layers - 1) + 4)
    assert request.stats.rows[RowCount.ONNXRUNTIME] == rows
    uploaded_bytes = traffic.weight_bytes
    gpu.ask(4)
    assert traffic.weight_bytes == uploaded_bytes < 1.1 * moe[0].weights_bytes


@pytest.mark.parametrize("leader", ["gpu", "cpu"])
def test_ranks_agree_in_a_group_with_a_cpu_device(gpu, cpu, leader) -> None:
    """A group whose checksums differ fails the pass, and leaves a rank out."""
    expected, asked = cpu.answer(3), {"gpu": gpu, "cpu": cpu}[leader]
    try:
        gathered([gpu, cpu])
        request = asked.ask(3)
        assert (request.listener.tokens, passes(request), request.stalls.durations_s) == (
            expected,
            (1, 2),
            [],
        )
        assert request.stats.decode_usage.cuts == 2 * gpu.model.manifest.shape.layers
    finally:
        routed([gpu]), routed([cpu])


def test_usage_tells_of_a_gpu_in_another_stage(gpu, cpu) -> None:
    try:
        routed([gpu, cpu], [Span(A, 0, 1), Span(B, 1, gpu.model.manifest.shape.layers)])
        assert passes(cpu.ask(2)) == (1, 1)
    finally:
        routed([gpu]), routed([cpu])


def test_the_cpu_finishes_an_answer_whose_gpu_is_lost_and_the_gpu_returns(gpu, cpu) -> None:
    device = gpu.model.gpu
    request = gpu.until(gpu.submit(6, cache_prompt=True), 2)
    device.executor.client.process.kill()
    gpu.finish()
    assert (request.listener.tokens, passes(request)) == (cpu.answer(6), (1, 1))
    assert (device.status.state, device.status.failures) == ("failed", 1)
    assert "has ended" in device.status.reason
    assert passes(gpu.ask(2)) == (0, 0)
    assert passes(gpu.ask(2, cache_prompt=True)) == (1, 0)  # the GPU has computed its prefix
    device._retry_s = 0.0
    until(lambda: device.maintain() or device.status.state == "active")
    assert passes(gpu.ask(1, PROMPT[:1])) == (1, 0)


def test_auto_declines_a_slow_adapter_and_keeps_the_bits_of_the_cpu(moe, cpu) -> None:
    model, children = opened(*moe), psutil.Process().children()
    model.use_gpu("auto")
    assert (model.gpu.status.state, model.gpu.status.provider) == ("declined", "WebGPU")
    until(lambda: {*psutil.Process().children()} <= {*children})
    assert np.array_equal(logits(model), logits(cpu.model))


@pytest.mark.parametrize(
    ("conversion_s", "room_bytes", "is_used"), [(60, 1, False), (60, 0, True), (0, 1, True)]
)
def test_auto_converts_weights_for_one_batch_only_if_that_costs_less_than_their_product(
    moe, monkeypatch, conversion_s, room_bytes, is_used
) -> None:
    """This GPU seems to take no time. A room of 0 sets no limit."""
    monkeypatch.setattr(GpuCalibration, "_best_us", lambda *args: 1 if args[-1] else 1000)
    clock = itertools.count(step=conversion_s)
    monkeypatch.setattr("coeld.engine.model.ort.executor.perf_counter", clock.__next__)
    model = opened(*moe)
    with closing(model.gpu):
        model.gpu.providers = [CPU]
        model.use_gpu("auto", room_bytes)
        logits(model)
        assert (model.gpu.status.state, model.gpu.traffic.runs > 0) == ("active", is_used)


@pytest.mark.slow
def test_the_gpu_agrees_with_the_avx2_kernels_too(moe, request) -> None:
    model = opened(*moe)
    request.addfinalizer(lambda: native.use(None))
    if not native.use("avx2"):
        pytest.skip("needs AVX2")
    with closing(model.gpu):
        model.use_gpu("on")
        assert model.gpu.status.state == "active", model.gpu.status.reason


def test_without_a_driver_the_cpu_answers(moe, cpu, monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("VK_DRIVER_FILES", str(tmp_path / "none.json"))
    model = opened(*moe)
    model.use_gpu("on")
    assert model.gpu.status.state == "unavailable"
    assert "Vulkan driver" in model.gpu.status.reason
    assert np.array_equal(logits(model), logits(cpu.model))


def test_a_gpu_whose_results_differ_is_not_used(moe, monkeypatch) -> None:
    monkeypatch.setattr(units, "copy_weights", lambda _team, _copies: None)
    model = opened(*moe)
    model.use_gpu("on")
    assert model.gpu.status.state == "unavailable"
    assert "differ from the CPU's" in model.gpu.status.reason


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["full", "hung"])
def test_the_cpu_goes_on_when_the_gpu_is_full_or_hangs(tmp_path, fault) -> None:
    store = Store(tmp_path)
    source = write_granite(tmp_path / "m.gguf", ["Q8_0"], experts=64, width=256)
    model = opened(import_file(store, source, "m"), store)
    expected = logits(model, 8)
    with closing(model.gpu):
        force_gpu(model)
        client = model.gpu.executor.client
        if fault == "hung":
            client.deadline_s = 1.0
            client.process.send_signal(signal.SIGSTOP)
        else:  # SwiftShader's memory is its process's
            limit = psutil.Process(client.process.pid).memory_info().vms
            resource.prlimit(client.process.pid, resource.RLIMIT_AS, (limit, limit))
        assert error(logits(model, 8), expected) < ROUNDING
        assert model.gpu.status.state == "failed"
        until(lambda: client.process.poll() is not None)


@pytest.mark.slow
def test_weights_leave_shared_memory_when_it_is_short_and_are_then_streamed(moe, cpu) -> None:
    model = opened(*moe)
    with closing(model.gpu):
        force_gpu(model)
        logits(model, 2)
        worker = model.gpu.executor.client.process
        assert model.gpu.status.resident_bytes > 0
        short = replace(read_memory(), available_bytes=1 << 28)
        with patch.object(accelerator, "read_memory", lambda: short):
            model.gpu.maintain()
            until(lambda: worker.poll() is not None)
            until(lambda: model.gpu.maintain() or model.gpu.status.state == "active")
        assert 0 < error(logits(model, 2), logits(cpu.model, 2)) < ROUNDING
        assert (model.gpu.status.resident_bytes, model.gpu.status.failures) == (0, 0)


def test_a_worker_ends_with_its_engine() -> None:
    with closing(Client(WEBGPU, PATIENT.gpu_reply_s)) as client:
        client.receive()
        client._socket.close()
        assert client.process.wait(WAIT_S) == 0


def assert_like_the_cpu(model: OpenModel) -> None:
    expected = logits(model, 12)
    with closing(model.gpu):
        model.use_gpu("on")
        assert 0 < error(logits(model, 12), expected) < ROUNDING, model.gpu.status
        status = model.gpu.status
        assert (status.state, status.failures) == ("active", 0), status.reason
        assert model.runner.gpu.calls >= model.manifest.shape.layers


@pytest.mark.slow
@pytest.mark.parametrize("name", sized(ONE_OF_EACH_KIND, sorted({*FAMILIES, *HYBRIDS})))
def test_every_family_is_as_near_to_float32_as_on_the_cpu(tmp_path, name) -> None:
    (write_hybrid if name in HYBRIDS else write_folder)(tmp_path / name, name)
    store = Store(tmp_path / "store")
    model, exact = (
        opened(import_file(store, tmp_path / name, f"m{each.bits}", precision=each), store)
        for each in (Precision(bits=8), Precision(bits=32, trunk_bits=32))
    )
    truth, on_cpu = logits(exact, 12), logits(model, 12)
    with closing(model.gpu):
        model.use_gpu("on")
        errors = error(logits(model, 12), truth), error(on_cpu, truth)
        assert model.gpu.status.state == "active", model.gpu.status.reason
    assert errors[0] < 1.5 * errors[1]
    assert model.runner.gpu.calls == 3 * model.manifest.shape.layers + 1


@pytest.mark.slow
@pytest.mark.parametrize("kinds", ["Q4_0", "Q4_K Q6_K Q8_0 Q4_0", "MXFP4"])
def test_tiled_experts_in_stripes_give_the_logits_of_the_cpu(tmp_path, kinds) -> None:
    source, store = write_granite(tmp_path / "m.gguf", kinds.split(), experts=6), Store(tmp_path)
    with patch.object(slices, "LOTS_MAX", 1):
        manifest = import_file(store, source, "m")
    assert manifest.shape.stripes > 1
    assert_like_the_cpu(opened(manifest, store))


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "requantized"), [(8, [1]), (4, []), (3, [])])
def test_low_bit_weights_give_the_logits_of_the_cpu(tmp_path, bits, requantized) -> None:
    source, store = write_folder(tmp_path / "m", "gpt_oss"), Store(tmp_path / "store")
    manifest = import_file(store, source, "m", precision=Precision(bits=bits))
    assert_like_the_cpu(opened(manifest, store, requantized))


@pytest.mark.slow
def test_large_matrices_and_many_experts_take_several_runs(tmp_path, monkeypatch) -> None:
    """The head is split, slices stay apart, and the experts of a layer exceed one run."""
    monkeypatch.setattr(units, "UNIT_WEIGHTS_MAX", 128 * 256)
    monkeypatch.setattr(executor, "EXPERTS_PER_RUN_MAX", 3)
    source, store = write_granite(tmp_path / "m.gguf", ["Q8_0"], width=256), Store(tmp_path)
    model = opened(import_file(store, source, "m", precision=Precision(slices=2)), store)
    assert_like_the_cpu(model)
    assert model.manifest.shape.vocab > 128
    assert model.gpu.traffic.runs >= 5 * model.manifest.shape.layers + 2


@pytest.mark.slow
def test_experts_on_disk_stay_on_the_cpu_beside_those_on_the_gpu(moe) -> None:
    model = OpenModel(*moe, limits=PATIENT)
    with closing(model.offloader):
        model.hold_everything(budget_bytes=moe[0].weights_bytes * 3 // 4)
        assert_like_the_cpu(model)
        assert model.offloader.status().misses


@pytest.mark.slow
def test_a_decoded_layer_takes_few_dispatches_and_copies_no_weights(moe) -> None:
    shape = moe[0].shape
    words = "bench moe --gpu --json --prompt-tokens 2 --gen-tokens 2 --repeats 1 --threads 1"
    command = [sys.executable, "-m", "coeld", *words.split(), "--store", str(moe[1].root)]
    with patch.dict("os.environ", COELD_GPU_LOG_LEVEL="1"):
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr[-1000:]
    decode = json.loads(done.stdout)["decode"]
    assert decode["cpu_tokens_per_s"] > decode["gpu_tokens_per_s"] > 0
    layer = decode["per_layer"]
    assert (layer["weight_bytes"], layer["runs"] < 5) == (0, True)
    assert layer["activation_bytes"] < 12 * 4 * shape.hidden
    assert layer["operators"] < 2 * shape.top_k + 22
    # The provider logs each dispatch. The last token's follow the last head but one.
    programs = [line for line in done.stderr.splitlines() if "Starting program" in line]
    heads = [at for at, line in enumerate(programs) if line[-25:] == programs[-1][-25:]]
    assert heads[-1] - heads[-2] == round(layer["operators"] * shape.layers)


@pytest.mark.slow
@pytest.mark.model
@pytest.mark.full
def test_granite_with_some_layers_on_the_gpu_predicts_what_the_cpu_does(granite_store) -> None:
    manifest = granite_store.manifest(GRANITE)
    model, reference = opened(manifest, granite_store), opened(manifest, granite_store)
    tokens = model.text.encode(Path(__file__).with_name("text.txt").read_text())
    with closing(model.gpu):
        force_gpu(model, layers=3)
        found = compare(model, reference, tokens, 48, 1, lambda *_: None)
        assert (model.gpu.status.failures, model.runner.gpu.calls) == (0, 9)
    assert 0 < found.kl <= 0.005
