"""A rank that spins and loads weights while it waits for an all-reduce, here and on Arm."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from coeld.engine.model.native.structs import Fault
from tests.native.compiling import ARM_GCC, OPERATORS, build, numbers

HERE = Path(__file__).parent
ALL_REDUCE = OPERATORS.with_name("allreduce")
SOURCES = [ALL_REDUCE / f"{name}.c" for name in ("step", "preload", "packing", "seal", "wire")]
ARM = ARM_GCC, "qemu-aarch64"
SUM, OWN_SUM, WEIGHTS_BYTES, EXCHANGES = 255_255, 255, 1 << 20, 5
needs_arm = pytest.mark.skipif(not all(map(shutil.which, ARM)), reason=f"needs {' and '.join(ARM)}")


def with_pool(compiler: str, program: Path, *sources: Path) -> Path:
    return build(program, *sources, OPERATORS / "pool.c", compiler=compiler, flags=["-O3"])


@pytest.fixture(
    scope="module", params=[("gcc",), pytest.param(ARM, marks=[pytest.mark.slow, needs_arm])]
)
def wait(request, tmp_path_factory) -> Callable[[str, int], list[int]]:
    compiler, *emulator = request.param
    program = with_pool(
        compiler, tmp_path_factory.mktemp("spin") / "spin", HERE / "spin.c", *SOURCES
    )
    return lambda way, preload_bytes: numbers(*emulator, program, way, preload_bytes)


def test_loading_stops_when_the_sums_have_come(wait) -> None:
    *outcome, loaded = wait("load", WEIGHTS_BYTES)
    assert outcome == [SUM, Fault.SOUND, 0]
    assert 100_000 < loaded / EXCHANGES <= 125_000


@pytest.mark.parametrize(("limit", "each"), [(20_000, 20_000), (4 * WEIGHTS_BYTES, WEIGHTS_BYTES)])
def test_a_stalled_peer_is_slept_for_and_after_three_misses_at_once(wait, limit, each) -> None:
    assert wait("stall", limit) == [SUM, Fault.SOUND, 3, 3 * each]


def test_a_silent_peer_still_misses_its_deadline(wait) -> None:
    assert wait("lost", 20_000) == [OWN_SUM, Fault.LATE, 1, 20_000]


@pytest.mark.slow
@needs_arm
def test_the_pool_runs_loops_and_offered_work_on_arm(tmp_path) -> None:
    assert numbers(ARM[1], with_pool(ARM[0], tmp_path / "pool", HERE / "pool.c"), 4, 3) == [0, 4]
