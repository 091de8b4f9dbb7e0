"""A step counts its own work, and that of the threads which work for it."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from coeld.engine.model.progress import PROGRESS, WatchedStore, pausing
from coeld.store.checksums import PIECE_BYTES
from coeld.wire.health import DISK_STALL_S, PAUSE_S_MAX
from lab.engines.span_devices import A


def own_step():
    return PROGRESS._thread.counter.report()


@pytest.mark.parametrize("thread", ["own", "helper", "other"])
def test_the_kernels_count_for_the_step_that_they_work_for(device, thread: str) -> None:
    runner = device(A).model.runner
    rows = np.ones((1, runner.shape.hidden), np.float32)
    with PROGRESS.step():
        before = own_step()
        assert before in PROGRESS.report()
        with ThreadPoolExecutor(1, "", PROGRESS.helper() if thread == "helper" else None) as pool:
            runner.logits(rows) if thread == "own" else pool.submit(runner.logits, rows).result()
        assert (own_step() != before) == (thread != "other")
    assert before.id not in {step.id for step in PROGRESS.report()}


def test_a_read_counts_each_piece_and_has_the_limit_of_a_disk(tmp_path, monkeypatch) -> None:
    (store := WatchedStore(tmp_path)).create()
    ref, seen, sent = store.put(bytes(3 * PIECE_BYTES)), [], []
    advance, before_bytes = PROGRESS.advance, PROGRESS.read_bytes
    with PROGRESS.step(), pausing(sent.append):
        assert own_step().wait_limit_s == PAUSE_S_MAX
        monkeypatch.setattr(PROGRESS, "advance", lambda: (advance(), seen.append(own_step())))
        assert store.read(ref)
    assert len({step for step in seen if step.wait_limit_s == DISK_STALL_S}) >= 3
    assert PROGRESS.read_bytes - before_bytes >= ref.bytes
    assert [event.begins for event in sent] == [True, False]
