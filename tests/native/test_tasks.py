"""How the matrices of a prompt are divided among threads."""

from collections.abc import Callable
from math import ceil
from pathlib import Path

import pytest

from coeld.engine.model.native import library
from tests.native.compiling import build, run

Division = dict[int, tuple[int, ...]]


@pytest.fixture(scope="module")
def divide(tmp_path_factory) -> Callable[[int], Division]:
    program, source = tmp_path_factory.mktemp("tasks") / "tasks", Path(__file__).parent / "tasks.c"
    build(program, source, library())

    def by_threads(outputs: int) -> Division:
        lines = (map(int, line.split()) for line in run(program, str(outputs)).splitlines())
        return {threads: (*rest,) for threads, *rest in lines}

    return by_threads


@pytest.mark.parametrize("outputs", [264, 576, 1000, 2048, 2880])
def test_the_number_of_threads_changes_no_bit(divide, outputs) -> None:
    assert [same for *_tasks, same in divide(outputs).values()] == [1] * 12


@pytest.mark.parametrize("threads", [2, 4, 6, 8])
def test_threads_are_seldom_without_a_task(divide, threads) -> None:
    """Eight tasks would leave six threads idle for a third of their two rounds."""
    for tasks in divide(2048)[threads][:2]:
        assert tasks / (ceil(tasks / threads) * threads) > 0.85
