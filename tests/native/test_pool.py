"""The thread pool of the kernels."""

import sys
from pathlib import Path

import pytest

from tests.native.compiling import OPERATORS, build, numbers

SOURCES = Path(__file__).with_name("pool.c"), OPERATORS / "pool.c"
AFTER_A_PRODUCT = """
import time, psutil
from coeld.engine.worker.timing import MAKERS
from coeld.engine.model.threads import use_threads
use_threads(3)
MAKERS["experts"]()(1)
threads = [psutil.Process(thread.id) for thread in psutil.Process().threads()]
workers = [thread for thread in threads if thread.name() == "engine.kernels"]
while any(worker.status() != psutil.STATUS_SLEEPING for worker in workers):
    time.sleep(0.01)
print(len(workers))
"""
NEW_THREADS = """
import psutil
from coeld.engine.worker.timing import _as_session, _layer, _levels
from coeld.engine.model.threads import use_threads
from coeld.engine.worker.thread_pool import start_pool
before = psutil.Process().num_threads()
use_threads(3)
_as_session(_layer(_levels())[0])
print(psutil.Process().num_threads() - before)
start_pool(3)
print(psutil.Process().num_threads() - before)
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory) -> Path:
    return build(tmp_path_factory.mktemp("pool") / "pool", *SOURCES)


@pytest.mark.parametrize(("threads", "callers"), [(1, 2), (2, 1), (4, 1), (3, 4), (12, 2)])
def test_every_task_runs_once_and_every_thread_takes_part(program, threads, callers) -> None:
    assert numbers(program, threads, callers) == [0, threads]


def test_onnx_runtime_starts_threads_only_for_an_encoder() -> None:
    assert numbers(sys.executable, "-c", NEW_THREADS) == [2, 4]


def test_idle_workers_sleep_and_let_the_process_end() -> None:
    assert numbers(sys.executable, "-c", AFTER_A_PRODUCT) == [2]


@pytest.mark.slow
def test_the_thread_sanitizer_finds_no_race(tmp_path) -> None:
    sanitized = build(tmp_path / "pool", *SOURCES, flags=["-fsanitize=thread"])
    assert numbers("setarch", "--addr-no-randomize", sanitized, 4, 3) == [0, 4]
