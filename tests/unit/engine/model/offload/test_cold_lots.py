"""Cold lots: attention in memory, experts read from disk only when a pass needs them."""

import weakref

import numpy as np
import psutil
import pytest

from coeld.engine.core import scheduler
from coeld.engine.model.offload import offloader, read_queue
from coeld.engine.serving.bench.measure import logits_of
from coeld.sizing.lot_sets import LotForm
from lab.engines.span_devices import CHAIN, HIGH, LOTS, LOW, A, B, C, D, gathered, routed


def logits(device) -> np.ndarray:
    return logits_of(device.model, range(3, 43), range(40))


def settled(model) -> None:
    model.measure_memory()
    model.offloader.settle()


@pytest.fixture(params=[False, True], ids=["no budget", "budget for the resident lots"])
def standby(request, device, tiny):
    made, demand = device(A, lots=LOW), tiny.demand()
    weights = len(LOTS) * demand.carried_bytes + made.model.experts.stored_bytes(LOW)
    made.model.offloader.budget_bytes = request.param * (demand.trunk_bytes + weights)
    made.model.load(HIGH, LotForm.COLD)
    settled(made.model)
    return made


def test_they_give_the_same_logits_and_displace_no_resident_expert(standby, device) -> None:
    model = standby.model
    assert np.array_equal(logits(standby), logits(device(D)))
    settled(model)
    held = model.experts.held
    assert model.offloader.meter.total.misses
    assert (held.cold, {*held.resident}, held.offloaded) == ({*HIGH}, {*LOW}, {})
    assert (model.offloader.offloading, model.offloader.status().lots) == (False, 0)


def test_first_reads_share_their_buffers_until_the_reader_is_returned(standby, tiny) -> None:
    readers, pool = standby.model.offloader.readers, standby.model.offloader.pool
    buffers = []
    with readers.lend() as reader:
        for lot in HIGH:
            reader.start(lot, pool.reserve(lot, range(tiny.shape.stripes), force=True))
            buffers += [weakref.ref(read.blob) for read in reader.finished()]
        assert len(buffers) > 1
        assert all(buffer() is buffers[0]() is not None for buffer in buffers)
    assert buffers[0]() is None


def test_a_group_does_not_page_them_while_their_holder_is_there(standby, device, expected) -> None:
    gathered([standby, device(B, lots=HIGH)])
    standby.model.offloader.paging = pytest.fail
    assert (standby.answer(), standby.model.offloader.pool.bytes) == (expected, 0)


def test_they_do_not_enlarge_the_chunks_of_a_pipeline(device) -> None:
    asked = routed([device(node) for node in (A, B, C)], CHAIN)[0]
    asked.model.load([lot for lot in LOTS if lot.layer], LotForm.COLD)
    asked.model.offloader.paging, read = pytest.fail, []
    asked.ask(1, [7] * 300, progress=read.append)
    chunk = scheduler.CHUNK_TOKENS
    assert [each.processed_tokens for each in read] == [0, chunk, 2 * chunk, 300]


def test_promotion_and_demotion_take_and_free_the_memory_of_the_experts(device) -> None:
    made = device(A)
    model, expected = made.model, logits(made)
    warm, cold = model.offloader.bytes, model.offloader.bytes - model.experts.stored_bytes(HIGH)
    for form, size in 2 * [(LotForm.COLD, cold), (LotForm.RESIDENT, warm)]:
        assert model.experts.bytes_to_load(HIGH) == warm - model.experts.resident_bytes
        model.load(HIGH, form)
        settled(model)
        assert model.offloader.bytes == size
        assert np.array_equal(logits(made), expected)
    assert not model.experts.held.on_disk


def test_the_pool_lets_go_of_their_experts_when_they_are_idle(device, monkeypatch) -> None:
    made = device(A)
    made.model.load(HIGH, LotForm.COLD)
    monkeypatch.setattr(offloader, "COLD_IDLE_S", 600.0)
    logits(made)
    settled(made.model)
    assert made.model.offloader.pool.bytes
    monkeypatch.setattr(offloader, "COLD_IDLE_S", 0.0)
    settled(made.model)
    assert made.model.offloader.pool.bytes == 0


def test_an_emptied_pool_keeps_no_spare_pages(device) -> None:
    pool = device(A).model.offloader.pool
    pool.trim(empty=True)
    read_queue.new_buffer(4096).close()
    before = psutil.Process().memory_full_info().uss
    pool.trim(empty=True)
    assert before - psutil.Process().memory_full_info().uss > 7e6
