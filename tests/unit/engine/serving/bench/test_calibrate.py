"""The kernels: compared with ONNX Runtime once, measured, remembered, and measured again."""

import json
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
import pytest
from msgspec.structs import replace

from coeld.engine.model import native, verification
from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.graphs import Graph
from coeld.engine.serving.bench import calibrate
from coeld.engine.serving.bench.calibrate import KernelCalibration
from coeld.engine.serving.loader import Loader
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.worker import timing
from coeld.errors import FrameError, ModelError, OnnxRuntimeError
from coeld.ids import Lot
from coeld.importing.quantize.precision import Precision
from coeld.sizing.lot_sets import LotForm
from coeld.store.store import Store
from coeld.wire.ipc.kernels import KINDS, Kernels, Timing
from lab.models.importing import import_file


def kernels(us: int = 1000) -> Kernels:
    return Kernels({kind: (Timing(1, us, 9_000_000, 9_000_000),) for kind in KINDS}, 1800)


@pytest.fixture
def quiet(monkeypatch: pytest.MonkeyPatch):
    """A machine on which nothing else runs; afterwards the best kernels are in use again."""
    monkeypatch.setattr(calibrate.os, "getloadavg", lambda: (0.0, 0.0, 0.0))
    yield
    native.use(None)


def known(file: Path, threads: int = 2) -> Kernels:
    return calibrate._known(file, calibrate.conditions(threads))


def test_the_usual_run_counts_and_not_the_best(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = [0.003, 0.001, 0.009, 0.003, 0.004]
    monkeypatch.setattr(timing, "RUN_S", 60)
    monkeypatch.setattr(timing, "cpu_cores", lambda: 0.0)
    monkeypatch.setattr(timing, "_timed", lambda _run, turns: (seconds[turns[0]], 0.0))
    assert timing._median_us(print) == 3000


@pytest.mark.parametrize(
    ("cache_mb", "available_mb", "copies"),
    [(0, 8000, 1), (2, 8000, 1), (32, 8000, 4), (32, 250, 2), (32, 50, 1), (1000, 64_000, 14)],
)
def test_the_weights_exceed_the_cache_as_far_as_memory_allows(
    cache_mb: int, available_mb: int, copies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = SimpleNamespace(available_bytes=available_mb * 10**6)
    monkeypatch.setattr(timing.memory, "read_memory", lambda: free)
    monkeypatch.setattr(timing, "largest_cache_bytes", lambda: cache_mb * 10**6)
    assert timing.copies_of(27_000_000) == copies


def test_every_kernel_runs_with_every_number_of_rows_and_travels_as_json() -> None:
    found = timing.measure(limit_s=60)
    assert {kind: [t.rows for t in runs] for kind, runs in found.timings.items()} == {
        kind: [1, 8, 64] for kind in KINDS
    }
    for routed in (False, True):
        decode, rows = found.speeds(routed)
        assert 0 < decode <= rows
    assert (*found.formats,) == timing.FORMATS
    assert Kernels.from_json(json.loads(json.dumps(found.to_json()))) == found


def test_a_faster_run_of_a_format_is_kept_and_published() -> None:
    slow, fast = (Kernels(kernels().timings, formats={"Q4_0": speed}) for speed in (100, 200))
    assert slow.or_better(fast) == fast.or_better(slow) == fast
    assert fast.moved(slow, 0.1)


def test_when_time_is_over_only_what_bids_need_is_measured() -> None:
    found = timing.measure(limit_s=0)
    sizes = {kind: len(runs) for kind, runs in found.timings.items()}
    assert sizes == {"dense": 1, "experts": 1, "attention": 0}
    assert Kernels.from_json(found.to_json()) == found


def test_what_a_quota_grants_at_once_is_not_told_as_what_it_allows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def run(_turn: int) -> None:
        until_s = time.process_time() + 0.002
        while time.process_time() < until_s:
            pass

    monkeypatch.setattr(timing, "cpu_cores", lambda: 0.1)
    assert timing._median_us(run) >= 20_000


def test_a_measurement_is_remembered_for_the_same_machine_only(
    quiet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = iter([1000, 2000, 3000])
    monkeypatch.setattr(calibrate, "measure", lambda _here: (kernels(next(runs)), 1.0))
    cache = tmp_path / "calibration.json"
    first = known(cache)
    again = known(cache)
    assert (first.remembered, again.remembered) == (False, True)
    assert again.timings == first.timings
    assert known(cache, 3).timings == kernels(2000).timings
    cache.write_text(cache.read_text().strip().replace('"threads": 3', '"threads": 3, "more": 1'))
    assert known(cache, 3).timings == kernels(3000).timings
    assert {path.name.removesuffix(".spare") for path in tmp_path.iterdir()} == {cache.name}


def test_a_busy_machine_and_a_disk_that_cannot_be_written_are_not_remembered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calibrate, "measure", lambda _here: (kernels(), 1.0))
    monkeypatch.setattr(calibrate.os, "getloadavg", lambda: (999.0, 0.0, 0.0))
    assert not known(tmp_path / "c.json").remembered
    assert list(tmp_path.iterdir()) == []
    monkeypatch.setattr(calibrate.os, "getloadavg", lambda: (0.0, 0.0, 0.0))
    assert not known(tmp_path / "missing" / "c.json").remembered


WHOLE = kernels().to_json()


@pytest.mark.parametrize(
    "damaged",
    [
        None,
        [],
        {},
        WHOLE | {"timings": {}},
        WHOLE | {"timings": {kind: [[1, 0, 1, 1]] for kind in KINDS}},
        WHOLE | {"timings": {kind: [[1, 1, 1]] for kind in KINDS}},
        WHOLE | {"timings": {kind: [[2, 1, 1, 1]] for kind in KINDS}},
        WHOLE | {"timings": {kind: [[True, 1, 1, 1]] for kind in KINDS}},
        WHOLE | {"timings": dict.fromkeys(KINDS, 7)},
        WHOLE | {"clock_mhz": 1.5},
        WHOLE | {"cut_us": -1},
        WHOLE | {"warning": None},
    ],
)
def test_damaged_measurements_are_refused_and_measured_anew(
    quiet, damaged: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(FrameError):
        Kernels.from_json(damaged)
    monkeypatch.setattr(calibrate, "measure", lambda _here: (kernels(), 1.0))
    cache = tmp_path / "c.json"
    known(cache)
    text = json.loads(cache.read_text())
    cache.write_text(json.dumps(text | {"value": damaged}))
    assert not known(cache).remembered


# ---- compared with ONNX Runtime -------------------------------------------------------------


@pytest.fixture(scope="module")
def store(tiny_gguf, tmp_path_factory) -> Store:
    made = Store(tmp_path_factory.mktemp("store"))
    for bits in 8, 4:
        import_file(made, tiny_gguf, f"m{bits}", precision=Precision(bits))
    return made


@pytest.fixture
def experts(store) -> ExpertSet:
    return loaded(store, 8)


def loaded(store: Store, bits: int) -> ExpertSet:
    held = ExpertSet(store.manifest(f"m{bits}"), store)
    held.load([Lot(0, 0), Lot(1, 3)])
    return held


def test_kernels_that_agree_with_the_stored_model_are_proven_once(
    quiet, experts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported = []
    calibration = KernelCalibration(tmp_path / "c.json", 1, reported.append)
    calibration.verify(experts)
    assert (calibration.kernels.name, calibration.kernels.warning) == (native.use(None), "")
    monkeypatch.setattr(verification, "relative_error", lambda *_: pytest.fail("compared again"))
    KernelCalibration(tmp_path / "c.json", 1, reported.append).verify(experts)
    assert reported == []


@pytest.fixture
def break_kernels(monkeypatch):
    """Return a function that doubles all results of the kernels that it names."""
    run, broken = Graph.run, set()
    monkeypatch.setattr(Graph, "run", lambda *a: run(*a) * (1 + (native.in_use() in broken)))
    monkeypatch.setattr(
        calibrate, "measure", lambda here: (replace(kernels(), backend=here["backend"]), 1.0)
    )
    return lambda *names: broken.update(names)


@pytest.mark.parametrize("requantized", [False, True])
def test_4_bits_are_checked_after_8(
    quiet, experts, store, tmp_path, break_kernels, requantized
) -> None:
    KernelCalibration(tmp_path / "c.json", 1, print).verify(experts)
    if requantized:
        experts.load([Lot(2, 0)], requantized=True)
    else:
        experts = loaded(store, 4)
    break_kernels(native.use(None))
    calibration = KernelCalibration(tmp_path / "c.json", 1, print)
    calibration.verify(experts)
    assert "4 bits" in calibration.kernels.warning


def test_wrong_kernels_are_replaced_by_plain_ones_which_are_checked_too(
    quiet, experts, store, tmp_path, break_kernels
) -> None:
    best, reported = native.use(None), []
    calibration = KernelCalibration(tmp_path / "c.json", 1, reported.append)
    break_kernels(best)
    calibration.verify(experts)
    (found,) = reported
    assert found == calibration.kernels
    assert found.name == found.table().name == "plain"
    assert found.backend == "onnxruntime"
    assert f"({best}) are wrong by 100 %" in found.table().warning
    native.use(None)
    restarted = KernelCalibration(tmp_path / "c.json", 1, reported.append)
    again = restarted.kernels
    assert (again.name, again.warning, again.remembered) == ("plain", found.warning, True)
    break_kernels("plain")
    with pytest.raises(ModelError, match="4 bits"):
        restarted.verify(loaded(store, 4))


def test_a_device_whose_plain_kernels_are_wrong_too_serves_no_experts(
    quiet, tiny, tiny_store, tmp_path, break_kernels
) -> None:
    events, best = [], native.use(None)
    loader = Loader(0, events.append, lambda _busy: None)
    loader.model = OpenModel(tiny, tiny_store)
    loader.verify = KernelCalibration(tmp_path / "c.json", 1, print).verify
    break_kernels(best, "plain")
    loader.load([Lot(0, 0)], LotForm.RESIDENT)
    (failed,) = events
    assert failed.lots == (Lot(0, 0),)
    assert "even with the plain kernels" in failed.why
    assert not loader.model.experts.lots
    assert native.in_use() == best


def unable(*_):
    raise OnnxRuntimeError("no such operator")


@pytest.mark.parametrize("wrong_kernels", [False, True])
@pytest.mark.parametrize("run", [unable, lambda _self, ask: np.ones((ask.x.shape[0], ask.columns))])
def test_numpy_decides_where_onnx_runtime_fails_or_differs(
    quiet, experts, tmp_path, monkeypatch, caplog, break_kernels, run, wrong_kernels
) -> None:
    best = native.use(None)
    monkeypatch.setattr(KernelCalibration, "_reference", run)
    if wrong_kernels:
        break_kernels(best)
    calibration = KernelCalibration(tmp_path / "c.json", 1, print)
    calibration.verify(experts)
    assert calibration.kernels.name == ("plain" if wrong_kernels else best)
    assert "checked against numpy (experts, 8 bits" in caplog.text


# ---- measured again -------------------------------------------------------------------------


def slow(file: Path) -> Kernels:
    """Remembered here, as if something had been in the way: a tenth of what is true."""
    conditions = calibrate.conditions(1)
    found = timing.measure(conditions["clock_mhz"], limit_s=0)
    assert found is not None
    late = {
        kind: tuple(replace(run, us=10 * run.us) for run in runs)
        for kind, runs in found.timings.items()
    }
    calibrate.write_cached(file, conditions, replace(found, timings=late).to_json())
    return found


def test_one_slow_measurement_does_not_stay(
    quiet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calibrate, "IDLE_S", 1e9)  # what this test did before does not count
    file, reported = tmp_path / "c.json", []
    true = slow(file)
    monkeypatch.setattr(calibrate, "measure", lambda *_: (true, 1.0))  # whatever the host's load
    calibration = KernelCalibration(file, 1, reported.append)
    calibration.remeasure_if_due(lambda: False)
    assert reported == [], "it was not time yet"
    calibration._due_s = 0.0
    calibration.remeasure_if_due(lambda: True)
    assert reported == [], "there was something else to do"
    calibration.remeasure_if_due(lambda: False)
    (found,) = reported
    assert found.speeds(True) == true.speeds(True)
    assert KernelCalibration(file, 1, reported.append).kernels.speeds(True) == found.speeds(True)


def test_work_ends_a_measurement_and_its_worker(quiet, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(calibrate, "IDLE_S", 1e9)
    slow(file := tmp_path / "c.json")
    reported, before = [], {*psutil.Process().children()}
    calibration = KernelCalibration(file, 1, reported.append)
    calibration._due_s = 0.0
    calibration.remeasure_if_due(lambda: bool({*psutil.Process().children()} - before))
    assert (reported, calibration._due_s) == ([], 0.0)
    assert {*psutil.Process().children()} <= before


def test_what_a_former_quota_allowed_counts_no_longer(
    quiet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calibrate, "IDLE_S", 1e9)
    reported, cores = [], [0.5]
    monkeypatch.setattr(calibrate, "cpu_cores", lambda: cores[0])
    quick = kernels(us=1)
    calibrate.write_cached(tmp_path / "c.json", calibrate.conditions(1), quick.to_json())
    calibration = KernelCalibration(tmp_path / "c.json", 1, reported.append)
    assert calibration.kernels.timings == quick.timings
    cores[0] = 0.25
    calibration.remeasure_if_due(lambda: False)
    (found,) = reported
    assert found.speeds(True)[0] < quick.speeds(True)[0]


# ---- a cut ----------------------------------------------------------------------------------


def test_both_ends_of_a_cut_are_measured_and_a_quota_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    worked_us: list[float] = []
    there_and_back_us = timing._there_and_back_us

    def noted_us(*ends: Any) -> float:
        worked_us.append(there_and_back_us(*ends))
        return worked_us[-1]

    monkeypatch.setattr(timing, "_there_and_back_us", noted_us)
    monkeypatch.setattr(timing, "cpu_cores", lambda: 0.0)
    assert (
        timing.cut_us() == round(timing.OVERHEAD * worked_us[0]) > 10
    )  # sending and receiving alone take that
    monkeypatch.setattr(timing, "cpu_cores", lambda: 0.25)
    assert timing.cut_us() == round(timing.OVERHEAD * worked_us[1] * 4)


def test_without_loopback_nothing_is_known_of_cuts(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*_: object) -> None:
        raise OSError("no network")

    monkeypatch.setattr(timing.socket, "create_server", refused)
    assert timing.cut_us() == 0


@pytest.mark.parametrize("preferred", ["plain", "mmx"])
def test_the_environment_can_choose_the_kernels(monkeypatch, tmp_path, caplog, preferred) -> None:
    best = native.use(None)
    with monkeypatch.context() as patch:
        patch.setenv("COELD_KERNELS", preferred)
        patch.setattr(calibrate, "measure", lambda *_: (kernels(), 1.0))
        native.use(None)
        used = KernelCalibration(tmp_path / "calibration.json", 1, print).kernels.name
    assert native.use(None) == best
    assert (used == "plain") == (preferred == "plain")
    assert ("COELD_KERNELS=mmx" in caplog.text) == (preferred == "mmx")
