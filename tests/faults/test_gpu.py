"""A real daemon with `engine.gpu` set: on SwiftShader, and without any driver."""

import time
from contextlib import suppress
from unittest.mock import patch

import psutil
import pytest

from lab.daemons.agents import Daemon, running, serving
from tests.harness import swiftshader

pytestmark = [pytest.mark.swarm, pytest.mark.slow]


def daemon(tmp_path, store, mode: str) -> Daemon:
    engine = {"gpu": mode, "threads": 1}
    return Daemon(tmp_path / "d", store.root, memory={"budget_mb": 100}, engine=engine)


def answer(device: Daemon) -> tuple[str, bool]:
    """Its text, and whether its usage names a GPU."""
    ask = {"prompt": "the", "max_tokens": 3, "temperature": 0, "cache_prompt": False}
    code, reply = device.request("POST", "/v1/completions", {"model": "tiny", **ask})
    assert code == 200, reply
    return reply["choices"][0]["text"], reply["usage"]["x_coeld"]["gpu"]


def offer(status):
    return status["node"]["members"][0]["gpu"]


def gpu_workers(device: Daemon) -> list[psutil.Process]:
    """Leave out a worker that measures the kernels, which comes and goes."""
    (engine,), found = device.children(), []
    for worker in engine.children():
        with suppress(psutil.NoSuchProcess):
            if any("coeld-gpu" in each.path for each in worker.memory_maps()):
                found.append(worker)
    return found


@pytest.mark.timing
def test_a_daemon_offers_its_gpu_and_outlives_it(tmp_path, tiny_store) -> None:
    device = daemon(tmp_path, tiny_store, "on")
    began_s = time.monotonic()
    with (
        patch.dict("os.environ", swiftshader.environment()),
        running(device),
    ):
        status = device.wait(lambda status: serving(status) and offer(status))
        start_s = time.monotonic() - began_s
        assert offer(status)["mb_per_s"] < status["node"]["members"][0]["kernel_mb_per_s"]
        text, on_gpu = answer(device)
        assert on_gpu
        device.wait(lambda status: status["engine"]["gpu"]["resident_bytes"])
        (worker,) = gpu_workers(device)
        worker.kill()
        assert answer(device) == (text, False)
        status = device.wait(lambda status: not offer(status))
        assert (status["engine"]["gpu"]["state"], status["engine"]["restarts"]) == ("failed", 0)
        assert "the GPU is left out after a failure" in device.log
        device.wait(offer)
        children = [*device.children(), *gpu_workers(device)]
        code, stop_s = device.stop()
        assert (code, len(children)) == (0, 2)
        assert stop_s < start_s / 2
        _gone, left = psutil.wait_procs(children, 20)
        assert all(each.status() == psutil.STATUS_ZOMBIE for each in left)


def test_a_daemon_without_a_driver_answers_and_says_why(tmp_path, tiny_store) -> None:
    device = daemon(tmp_path, tiny_store, "auto")
    no_driver = {"VK_DRIVER_FILES": str(tmp_path / "none.json"), "CUDA_VISIBLE_DEVICES": ""}
    with patch.dict("os.environ", no_driver), running(device):
        status = device.wait(serving)
        assert (status["engine"]["gpu"]["state"], offer(status)) == ("unavailable", None)
        assert not answer(device)[1]
        assert "the GPU is not available: " in device.log
