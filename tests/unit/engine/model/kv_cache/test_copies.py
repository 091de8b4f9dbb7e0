"""The store of copies: what gives way to what, where a sequence can resume, and bad requests."""

import time
from random import Random
from types import SimpleNamespace

import pytest

from coeld.engine.model.batch import PRIVATE
from coeld.engine.model.kv_cache.copies import COPY_HANDICAP_S, resumable_pages
from coeld.engine.model.kv_cache.kv_cache import ORPHAN_S, PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page import Copy, sparse_array
from coeld.engine.model.kv_cache.page_format import OS_PAGE
from coeld.engine.parallel.kv_copies.copy_session import CopyService
from coeld.engine.parallel.transport import frames
from coeld.errors import FrameError
from tests.harness.kv_pages import share_of, write


@pytest.fixture
def kv(tiny) -> KVCache:
    return KVCache(tiny)


def send(kv: KVCache, key: int, pages: int, idle_s: float = 0.0, shard: int = 1) -> list:
    """Store one shard of a conversation's pages, as far as there is room."""
    fmt = kv.formats[16]
    path = kv.copies.path_of(fmt, [key] * pages * PAGE_TOKENS)
    kv.copies.touch(path, time.monotonic() - idle_s)
    for index in range(pages):
        data = sparse_array((fmt.packed_bytes(shard),), "u1")
        if not kv.store(path, index, Copy(shard, data, False), kv.epoch):
            break
    return path


def held(path) -> list[int]:
    return [prefix.held for prefix in path]


def test_copies_give_way_from_the_end_and_leave_all_memory_to_pages(kv, tiny) -> None:
    share = share_of(kv, tiny)
    kv.limit_bytes = 3 * share.kv.bit_count() * OS_PAGE
    path, table, counts = send(kv, 1, 100), kv.open(1, share, [], False), []
    for pages in range(1, 4):
        counts.append(sum(held(path)))
        assert held(path) == sorted(held(path), reverse=True)
        write(kv, table, [2] * pages * PAGE_TOKENS, table.length)
    assert 100 > counts[0] > counts[1] > counts[2] > kv.copies.bytes == 0
    kv.release(table, ended=True)
    assert not any(held(send(kv, 2, 3))), "they do not displace their own conversation"
    assert all(held(send(kv, 3, 3, idle_s=-2 * COPY_HANDICAP_S))), "but one that is long unused"


def test_the_copies_of_two_owners_end_at_the_same_page(kv) -> None:
    send(kv, 1, 4)
    kv.limit_bytes = kv.bytes
    other = 1 << kv.formats[16].shards.shape[1]
    assert held(send(kv, 1, 4, shard=other)) == [1 | other] * 2 + [0] * 2


def test_running_conversations_do_not_displace_each_other(kv) -> None:
    old, running = send(kv, 1, 2, idle_s=2 * COPY_HANDICAP_S), send(kv, 2, 2, idle_s=1)
    kv.limit_bytes = kv.bytes
    assert [*map(held, (send(kv, 3, 3), running, old))] == [[1, 1, 0], [1, 1], [0, 0]]


def test_private_copies_expire(kv) -> None:
    paths = send(kv, PRIVATE, 1, ORPHAN_S), send(kv, PRIVATE | 1, 1), send(kv, 1, 1, ORPHAN_S)
    kv.expire()
    assert [*map(held, paths)] == [[0], [1], [1]]


@pytest.mark.parametrize("window", [0, 8, 64, 65, 200])
def test_a_sequence_resumes_at_the_last_page_that_has_all_it_needs(window) -> None:
    rng, fmt = Random(window), SimpleNamespace(window=window, state_shards=2)

    def resumes(pages: list[int]) -> bool:
        tokens = [each for each in pages for _ in range(PAGE_TOKENS)]
        return all(each & 1 for each in pages) and all(s & 2 for s in tokens[-(window or 1) :])

    for _ in range(100):
        pages = rng.choices((1, 2, 3), (6, 1, 20), k=10)
        assert resumable_pages(fmt, 3, pages) == max(n for n in range(11) if resumes(pages[:n]))


def test_a_copy_is_refused_if_it_is_malformed_or_was_listed_before_a_flush(kv) -> None:
    service, data = CopyService(kv, int, bool), bytes(kv.formats[16].packed_bytes(1))
    service.handle(frames.ListCopies(0, 16, [bytes(32)], 1, 0.0))

    def store(index: int, shards: bytes, sent: bytes) -> bool:
        copy = frames.PackedCopy(shards, sent, False)
        return service.handle(frames.StoreCopy(index, copy)).stored

    for bad in (1, b"\1", data), (0, b"\1", data[1:]), (0, b"", b""), (0, bytes(99) + b"\1", data):
        with pytest.raises(FrameError):
            store(*bad)
    assert store(0, b"\1", data)
    kv.flush()
    assert (store(0, b"\1", data), kv.bytes) == (False, 0)
    with pytest.raises(FrameError, match="follow each other"):
        service.handle(frames.ListCopies(1, 16, [bytes(32)] * 2, 2, 0.0))
