"""Experts read from disk on demand give the bits of a device that has them all in memory."""

import errno
import shutil
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from coeld.engine.model.experts import LotsDamaged
from coeld.engine.model.offload import read_queue, reader
from coeld.engine.model.offload.offloader import SAMPLE_PASSES, UNLIMITED
from coeld.engine.model.offload.read_queue import ReadQueue
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import NotCovered
from coeld.ids import Lot
from coeld.store import slices
from coeld.store.store import Store
from lab.engines.span_devices import A, B, Device, gathered
from lab.models.importing import import_file
from lab.models.quantized import write_granite
from tests.harness.family_variants import write_resized
from tests.harness.logits import TOKENS, logits
from tests.harness.open_models import budget, manifest_of, opened

KINDS = "whole", "sliced", "striped", "biased", "older stripes"


@pytest.fixture(scope="module")
def stores(tmp_path_factory, folders):
    root = tmp_path_factory.mktemp("offloading")
    found = {kind: Store(root / kind) for kind in KINDS}
    file = write_granite(root / "m.gguf", ["Q4_0"], experts=6, width=768, bfloat16=True)
    import_file(found["whole"], folders("mixtral"), "m")
    import_file(found["sliced"], file, "m")
    wider = write_resized(root / "wider", "gpt_oss", intermediate_size=768)
    with patch.object(slices, "LOTS_MAX", 1):
        import_file(found["striped"], file, "m")
        import_file(found["biased"], wider, "m")
    shutil.copytree(Path(__file__).parents[1] / "samples/format-4", found["older stripes"].root)
    return found


@pytest.fixture
def store(stores, tmp_path):
    return Store(shutil.copytree(stores["sliced"].root, tmp_path / "store"))


def give(model, share, lots=None) -> None:
    model.offloader.budget_bytes = budget(model.manifest, share, lots)
    model.measure_memory()
    model.offloader.settle()


def offloading(store, share, node=A, lots=None) -> Device:
    device = Device(manifest := manifest_of(store), store, node, [])
    device.model.offloader.budget_bytes = budget(manifest, share, lots)
    device.model.load(lots or manifest.demand().lots())
    give(device.model, share, lots)
    return device


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("share", [0, 0.4])
def test_logits_are_those_of_a_device_with_enough_memory(stores, kind, share) -> None:
    model, expected = opened(stores[kind], share), logits(opened(stores[kind]))
    assert not model.experts.resident_bytes
    for _pass in range(2):  # the second reads single parts
        assert np.array_equal(logits(model), expected)
    assert model.offloader.meter.total.misses > 0
    model.offloader.pool.trim()
    assert model.offloader.bytes <= share * model.experts.held.expert_bytes


def test_a_kernel_without_asynchronous_reads_gives_the_same(stores) -> None:
    expected = logits(opened(stores["striped"]))
    with patch.object(read_queue._native(), "coeld_aio_setup", return_value=-errno.ENOSYS):
        model = opened(stores["striped"], 0.2)
        assert all(np.array_equal(logits(model), expected) for _pass in range(2))


def test_a_token_reads_only_its_own_stripes(stores) -> None:
    model = opened(stores["striped"], 0)
    logits(model)
    before, demand = model.offloader.meter.total.read_bytes, model.manifest.demand()
    logits_of(model, [5], [0])
    needed = demand.layers * demand.used * demand.expert_bytes
    assert model.offloader.meter.total.read_bytes - before < 1.15 * needed


def test_experts_move_between_memory_and_pool_as_the_budget_changes(stores) -> None:
    model = opened(stores["striped"])
    expected, offloader = logits(model), model.offloader
    for share in (0.7, 0.2, 1, 0.5, 1):
        give(model, share)
        assert bool(model.experts.held.offloaded) == (share < 1)
        assert 0 < offloader.bytes <= share * model.experts.held.expert_bytes
        assert np.array_equal(logits(model), expected)
    assert offloader.pool.bytes == 0


def test_a_small_excess_leaves_most_experts_resident(stores) -> None:
    give(model := opened(stores["sliced"]), 0.97)
    assert 0 < len(model.experts.held.offloaded) < len(model.experts.lots) / 2
    assert model.offloader.bytes <= 0.97 * model.experts.held.expert_bytes


def test_the_measured_exponent_gives_the_miss_rate_of_decoding(stores) -> None:
    model, found = opened(stores["sliced"], 0.5), []
    offloader, tokens = model.offloader, np.random.default_rng(0).integers(0, 100, SAMPLE_PASSES)
    offloader.on_misses = found.append
    for token in tokens.tolist():
        logits_of(model, [token], [0])
    (exponent,), on_disk = found, 1 - offloader.bytes / model.experts.held.expert_bytes
    missed = offloader.meter.total.misses / (
        offloader.meter.total.hits + offloader.meter.total.misses
    )
    assert on_disk**exponent == pytest.approx(missed, abs=0.1)


def test_passes_in_several_threads_share_the_pool(stores) -> None:
    store = stores["striped"]
    expected = logits(opened(store))
    first, second = opened(store, 0.3), opened(store, 0.3)
    second.scheduler._local = first.local
    found = []
    threads = [
        threading.Thread(target=lambda m=m: found.extend(logits(m) for _ in range(5)))
        for m in (first, second)
    ]
    for step in (threading.Thread.start, threading.Thread.join):
        [*map(step, threads)]
    assert len(found) == 10
    assert all(np.array_equal(each, expected) for each in found)
    pool = first.offloader.pool
    assert pool.bytes == sum(map(len, pool._buffers.values()))
    assert not pool._users.any()


def test_offloaded_lots_answer_at_once_and_become_resident(store) -> None:
    model, expected = OpenModel(manifest_of(store), store), logits(opened(store))
    model.offloader.budget_bytes = UNLIMITED
    model.offloader.load(lots := model.manifest.demand().lots())
    assert model.experts.held.offloaded.keys() == model.experts.lots == {*lots}
    assert np.array_equal(logits(model), expected)
    model.measure_memory()
    model.offloader.settle()
    model.measure_memory()
    assert (model.experts.held.offloaded, model.offloader.pool.bytes) == ({}, 0)
    assert np.array_equal(logits(model), expected)


def test_ranks_that_offload_give_the_bits_of_one_device(stores) -> None:
    store = stores["biased"]
    lots = manifest_of(store).demand().lots()
    two = [offloading(store, 0.3, node, lots[at::2]) for at, node in enumerate((A, B))]
    with closing(two[0]), closing(two[1]):
        gathered(two)
        assert np.array_equal(logits(two[0].model), logits(opened(store)))
        assert all(each.model.offloader.meter.total.misses for each in two)


def failing(device: Device) -> tuple[list, str]:
    lost = []
    device.model.offloader.readers.on_lost = lambda lots, _why: lost.extend(lots)
    device.scheduler.patience_s = 0.01
    with pytest.raises(NotCovered) as raised:
        device.ask(prompt=TOKENS)
    device.close()
    return lost, str(raised.value)


@pytest.mark.parametrize("read_before", [False, True])
def test_a_damaged_expert_is_removed_and_never_used(store, read_before) -> None:
    device = offloading(store, 0)
    if read_before:
        device.ask(prompt=TOKENS)
    refs = device.model.manifest.experts[0]
    for ref in refs:
        (path := store.blob_path(ref)).chmod(0o644)
        with path.open("r+b") as file:
            file.seek(ref.tensors["up.w"].offset + 100)
            file.write(b"rotten")
    (lot,), said = failing(device)
    assert "is missing or damaged" in said
    assert not store.has(refs[lot.expert])
    with pytest.raises(LotsDamaged):
        device.model.load([lot])


def test_a_disk_that_fails_is_named_and_used_again_when_it_is_back(store) -> None:
    device = offloading(store, 0)
    expected = logits(opened(store))
    with patch.object(ReadQueue, "wait", return_value=[(0, -errno.EIO)]):
        lost, said = failing(device)
    assert f"the disk with {store.root} cannot be read ([Errno 5] Input/output error)" in said
    assert lost == device.model.manifest.demand().lots()
    assert device.model.offloader.pool.bytes == 0
    device.model.load(lost)
    device.model.measure_memory()
    assert np.array_equal(logits(device.model), expected)
    assert not device.model.offloader.readers.error


def test_a_disk_that_hangs_ends_the_answer(store) -> None:
    device = offloading(store, 0)
    with (
        patch.object(ReadQueue, "submit", return_value=1),
        patch.object(reader, "DISK_STALL_S", 0.05),
    ):
        _lost, said = failing(device)
    assert "completed no read" in said


def test_a_dense_model_keeps_what_fits_instead_of_cycling_through_the_pool(tmp_path) -> None:
    deeper = write_resized(tmp_path / "source", "llama", num_hidden_layers=8)
    import_file(store := Store(tmp_path), deeper, "m")
    device = offloading(store, 0.75)
    device.ask(40)
    device.close()
    assert device.model.offloader.status().hit_rate > 0.35
    assert Lot(0, 0) in device.model.experts.held.offloaded
