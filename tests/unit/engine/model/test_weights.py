"""Blobs in memory: read once, checked on the way, and given back when nobody has them."""

import ctypes
import gc
import mmap
import os
import resource
import threading
from pathlib import Path
from random import Random

import numpy as np
import pytest

from coeld.engine.model.weights import WeightMemory
from coeld.host.small_files import text
from coeld.store.onnx_blobs import append_weights
from coeld.store.shape import BlobRef
from coeld.store.store import Store

MB = 1 << 20


@pytest.fixture
def store(tmp_path) -> Store:
    return Store(tmp_path)


def put(store: Store, sizes: list[int]) -> list[BlobRef]:
    """Blobs of one tensor `w` each, filled with their number."""
    refs = []
    with store.lock():
        for number, size in enumerate(sizes):
            blob = append_weights(b"", {"w": np.full(size, number, np.uint8)})
            refs.append(store.put(*blob.pieces, tensors=blob.tensors))
    return refs


def numbers(found) -> list[int | None]:
    return [None if each is None else int(each.tensors["w"][-1]) for each in found]


def test_blobs_are_where_they_were_read_to_and_shared(store) -> None:
    refs = put(store, [3 * MB, 10, 5000, 2 * MB])
    memory = WeightMemory(store, refs)
    first = memory.load([refs[2], refs[0]])
    again = memory.load([refs[0], refs[1], refs[0]])
    assert numbers(first + again) == [2, 0, 0, 1, 0]
    assert again[0] is first[1] is again[2]
    assert all(each.tensors["w"].ctypes.data % 64 == 0 for each in first + again)


def test_what_lies_between_tensors_in_files_takes_no_memory(store) -> None:
    refs = put(store, [MB, MB])
    one, two = WeightMemory(store, refs).load(refs)
    assert two.tensors["w"].ctypes.data - one.tensors["w"].ctypes.data == MB < refs[0].bytes


def locked_bytes() -> int:
    return int(text(Path("/proc/self/status")).partition("VmLck:")[2].split()[0]) * 1024


def test_weights_are_locked_in_memory_while_they_are_held(store) -> None:
    refs = put(store, [MB])
    memory = WeightMemory(store, refs)
    gc.collect()
    before = locked_bytes()
    if os.geteuid() and 0 <= resource.getrlimit(resource.RLIMIT_MEMLOCK)[0] < before + MB:
        pytest.skip("RLIMIT_MEMLOCK is used up")
    held = memory.load(refs)
    assert locked_bytes() == before + MB
    del held
    assert locked_bytes() == before


def resident_bytes(address: int, size: int) -> int:
    """Count only these pages: the process's total includes other threads' stacks and heaps."""
    pages = np.zeros(size // mmap.PAGESIZE, np.uint8)
    span = ctypes.c_void_p(address), ctypes.c_size_t(size)
    assert ctypes.CDLL(None).mincore(*span, pages.ctypes) == 0
    return np.count_nonzero(pages & 1) * mmap.PAGESIZE


def test_what_nobody_has_any_more_takes_no_memory(store) -> None:
    refs = put(store, [8 * MB] * 4)
    memory = WeightMemory(store, refs)
    held = memory.load(refs)
    addresses = [each.tensors["w"].ctypes.data for each in held]
    assert [resident_bytes(at, 8 * MB) for at in addresses] == [8 * MB] * 4
    del held[1:3]
    gc.collect()
    assert [resident_bytes(at, 8 * MB) for at in addresses] == [8 * MB, 0, 0, 8 * MB]
    assert numbers([*held, *memory.load(refs[1:3])]) == [0, 3, 1, 2]


def test_missing_and_damaged_blobs_are_named_and_the_latter_removed(store) -> None:
    refs = put(store, [100, 200, 300, 400])
    path = store.blob_path(refs[1])
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    short = store.blob_path(refs[3])
    short.chmod(0o644)
    short.write_bytes(short.read_bytes()[:-1])
    store.blob_path(refs[2]).unlink()
    memory = WeightMemory(store, refs)
    assert numbers(memory.load(refs)) == [0, None, None, None]
    assert not path.exists()
    refs = put(store, [100, 200, 300, 400])
    assert numbers(memory.load(refs)) == [0, 1, 2, 3]


def test_many_threads_load_and_let_go_of_the_same_blobs(store) -> None:
    """What is released in one thread while another reads it again stays whole."""
    refs, wrong = put(store, [70_000, 5000, 300_000, 4096, 123_456]), []
    memory = WeightMemory(store, refs)

    def work(seed: int) -> None:
        rng = Random(seed)
        for _ in range(300):
            some = rng.sample(range(len(refs)), rng.randint(1, 3))
            held = memory.load([refs[number] for number in some])
            for number, each in zip(some, held, strict=True):
                if each is None or not (each.tensors["w"] == number).all():
                    wrong.append(number)

    threads = [threading.Thread(target=work, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong
