"""Choosing an execution provider, and CUDA's float16 graphs on the CPU provider."""

import sys
from contextlib import closing

import numpy as np
import onnxruntime as ort
import pytest

from coeld.engine.model.ort.client import Client
from coeld.engine.model.ort.messages import Run
from coeld.engine.model.ort.providers import CPU, CUDA, WEBGPU, gpu_providers
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.worker import providers
from coeld.engine.worker.providers import CUDA_NAME
from coeld.errors import GpuError
from coeld.host.gpu import install_command
from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.models.importing import import_file

HALF = CPU._replace(half=True)


@pytest.fixture
def model(tiny_gguf, tmp_path):
    store = Store(tmp_path)
    made = OpenModel(import_file(store, tiny_gguf, "m", precision=Precision(8)), store)
    made.hold_everything()
    with closing(made.gpu):
        yield made


def test_a_missing_provider_is_reported_with_the_command_that_installs_it(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "onnxruntime_ep_webgpu", None)
    with pytest.raises(GpuError) as error:
        providers.load(WEBGPU)
    assert str(error.value).endswith(install_command())


def test_cuda_is_tried_where_onnx_runtime_has_it() -> None:
    assert (CUDA in gpu_providers()) == (CUDA_NAME in ort.get_available_providers())


@pytest.mark.skipif(CUDA_NAME in ort.get_available_providers(), reason="CUDA may work here")
@pytest.mark.slow
def test_the_next_provider_is_tried_until_one_is_right(model, monkeypatch, caplog) -> None:
    def call(client, request, call=Client.run):
        reply = call(client, request)
        if client.provider == HALF and isinstance(request, Run):
            request.output.view(client.memory)[...] = np.nan
        return reply

    monkeypatch.setattr(Client, "run", call)
    model.gpu.providers = [CUDA, HALF, CPU]
    model.use_gpu("on")
    assert (model.gpu.status.state, model.gpu.status.failures) == ("active", 0)
    assert model.gpu.executor.client.provider == CPU
    assert "JetPack 7; CPU: it has returned values that are not finite" in caplog.text


@pytest.mark.slow
def test_a_product_that_overflows_float16_is_left_to_the_kernels(model) -> None:
    for expert in model.experts.held.resident.values():
        expert.tensors["fc1.s"][...] *= 1e4
    expected = logits_of(model, range(5, 13), range(8))
    model.gpu.providers = [HALF]
    model.use_gpu("on")
    found = logits_of(model, range(5, 13), range(8))
    assert np.linalg.norm(found - expected) < 0.05 * np.linalg.norm(expected)
    assert model.gpu.status.state == "active"
    assert model.runner.gpu.calls == 2 * model.manifest.shape.layers + 1  # all but the experts
