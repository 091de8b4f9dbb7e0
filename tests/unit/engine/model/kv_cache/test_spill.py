"""Copies that find no memory, on real engines: what is written, what a loss costs then, and what a
bad disk costs."""

import contextlib
import errno
import os
import threading
from pathlib import Path
from random import Random

import numpy as np
import pytest

from coeld.engine.core.opener import POLL_S
from coeld.engine.model.kv_cache import copies, spill, spill_file
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.kv_cache.page import Copy, Prefix
from coeld.engine.model.kv_cache.spill import Spiller
from coeld.engine.model.kv_cache.spill_file import SpillFile
from coeld.store.store import free_bytes
from coeld.wire.health import DISK_STALL_S, GOOD_SERVICE_S
from lab.engines.layouts import Span
from lab.engines.span_devices import GROUP, LAYERS, A, B, C, drain, random_tokens, routed
from lab.sizes import sized
from lab.waiting import until
from tests.harness.cached_turns import begin, coverage, resumes_at, turn
from tests.harness.first_family import first_family
from tests.harness.kv_pages import all_counted
from tests.harness.tiny_stores import CACHE_FAMILIES, store_fixture

PAGES = 6
FULL = PAGES * PAGE_TOKENS
PROMPT, OTHER = (random_tokens(Random(seed), FULL + 30) for seed in range(2))
tiny_store = store_fixture(*CACHE_FAMILIES)


@pytest.fixture
def spilling(device, tmp_path):
    """Make devices on a route that have memory for their own pages, but for no copies."""
    made = []

    def make(nodes, route, cached_bytes_max: int = 0, reserve_bytes: int = 0):
        for each in (devices := [device(node, call_deadline_s=30) for node in nodes]):
            kv = each.model.kv
            (folder := tmp_path / str(len(made))).mkdir()
            kv.copies.spill = Spiller(kv, folder, reserve_bytes)
            kv.cached_bytes_max = cached_bytes_max
            made.append(kv.copies.spill)
        return routed(devices, route)

    yield make
    for each in made:
        each.close()
    until(lambda: not open_files(tmp_path), "closing frees the space")


@pytest.fixture
def pair(spilling):
    """The first is asked, and is the standby of the second."""
    return spilling((A, B), [Span(B, 0, LAYERS)])


def open_files(folder: Path) -> list[Path]:
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found += [link] * link.readlink().is_relative_to(folder)
    return found


def folder_of(device) -> Path:
    """Each device has its own, because an owner also writes the checkpoints that it evicts."""
    return device.model.kv.copies.spill._folder


def path_of(device, prompt=PROMPT) -> list[Prefix]:
    kv = device.model.kv
    return kv.copies.path_of(kv.formats[device.scheduler.kv_bits], prompt)


def make_old(prompt, owner, standby) -> None:
    """The owner comes first: whenever it learns that the sequence has ended, it tells the standby
    when the conversation was last used."""
    for each in owner, standby:
        for prefix in path_of(each, prompt):
            prefix.used_s -= 2 * copies.COPY_HANDICAP_S
        drain(owner)


def spilled_pages(device, prompt=PROMPT) -> list[bool]:
    return [bool(each.spilled) for each in path_of(device, prompt)]


@pytest.mark.parametrize(("lost", "shared"), [(1, True), (2, False)])
def test_a_loss_costs_as_little_as_with_copies_in_memory(spilling, route, exact, lost, shared):
    three = spilling((A, B, C), route)
    request = three[0].until(begin(three[0], PROMPT, 8, shared), 4)
    drain(*three)
    assert not any(each.model.kv.copies.bytes for each in three)
    assert coverage(three[0]).protected_tokens == FULL
    assert resumes_at(three[0], request, three.pop(lost)) == FULL
    assert exact(request)
    drain(*three)
    assert all(all_counted(each.model.kv) for each in three)
    assert shared or until(lambda: not any(d.model.kv.copies.spilled_bytes for d in three))


def test_a_cache_that_holds_one_checkpoint_keeps_the_copied_one_too(spilling, exact) -> None:
    """Only every second checkpoint is copied, and all ranks must resume at the same."""
    three = spilling((A, B, C), GROUP)
    request = three[0].until(begin(three[0], PROMPT, 170), 166)
    drain(*three)
    for each in three:
        each.model.kv.trim()
        each.model.kv.cached_bytes_max = 1 << 62
    assert resumes_at(three[0], request, three[1]) >= FULL + 2 * PAGE_TOKENS
    assert exact(request)


def test_a_prompts_checkpoint_stays_on_the_standby_when_its_owner_evicts_it(pair, exact) -> None:
    """Regenerating an answer needs it, and so does a template that removes the reasoning."""
    asked, owner = pair
    request = begin(asked, PROMPT, 170)
    for tokens in 3, 40, 104, 170:
        asked.until(request, tokens)
        drain(owner, asked)
    again = turn(asked, PROMPT)
    assert again.stats.reused >= FULL
    assert exact(again)


def answer_until_the_prompts_checkpoint_is_evicted(devices):
    """From then on, the caches have room."""
    request = begin(devices[0], PROMPT, 180)
    for tokens in 3, 40, 104, 170:
        devices[0].until(request, tokens)
        drain(*devices)
    for each in devices:
        each.model.kv.trim()
        each.model.kv.cached_bytes_max = 1 << 62
    drain(*devices)
    return request


def test_a_prompts_checkpoint_outlasts_the_device_that_has_its_copy(spilling, exact) -> None:
    three = spilling((A, B, C), GROUP)
    request = answer_until_the_prompts_checkpoint_is_evicted(three)
    assert resumes_at(three[0], request, three[1]) > FULL
    again = turn(three[0], PROMPT)
    assert again.stats.reused >= FULL
    assert exact(again)


@pytest.mark.parametrize("tiny_store", ["qwen3_5_moe"], indirect=True)
def test_a_later_turn_frees_the_checkpoint_on_its_owners_disk(pair) -> None:
    asked, owner = pair
    request = answer_until_the_prompts_checkpoint_is_evicted(pair)
    asked.finish()
    assert any(spilled_pages(owner))
    turn(asked, request.tokens + OTHER)
    drain(owner, asked)
    assert not any(spilled_pages(owner))


@pytest.mark.parametrize("ends_first", [False, True])
@pytest.mark.parametrize("tiny_store", ["qwen3_5_moe", "lfm2_moe", "qwen4_moe"], indirect=True)
def test_a_fetch_that_finds_no_memory_beside_another_answer_is_repeated(pair, exact, ends_first):
    """Only recurrent state must be fetched, because that answer holds the prompt's pages.
    With `ends_first`, it ends before the coordinator learns of the full cache."""
    asked, owner = pair
    kv, running = owner.model.kv, begin(asked, PROMPT, 180)
    for tokens in 3, 40, 104, 170:
        asked.until(running, tokens)
        drain(owner, asked)
    kv.trim()
    kv.limit_bytes, kv.on_open = kv._counted_bytes(), lambda: None
    again, earlier = begin(asked, PROMPT), {*threading.enumerate()}
    asked.scheduler.turn()
    until(lambda: "fetch" not in {thread.name for thread in {*threading.enumerate()} - earlier})
    if ends_first:
        running.cancelled.set()
    asked.finish()
    assert (again.stats.reused, asked.scheduler.preemptions) == (FULL, not ends_first)
    assert exact(again)


def test_pages_from_the_disk_do_not_displace_the_checkpoint_from_memory(pair, exact) -> None:
    asked, owner = pair
    kv = asked.model.kv
    request = asked.until(begin(asked, PROMPT, 45), 3)
    drain(owner, asked)
    kv.cached_bytes_max = 1 << 62
    asked.until(request, 40)
    drain(owner, asked)
    assert kv.copies.bytes
    kv.cached_bytes_max = kv.bytes
    assert resumes_at(asked, request, owner) == FULL + PAGE_TOKENS
    assert exact(request)


@first_family
def test_nothing_is_written_until_a_conversation_in_use_lacks_memory(spilling, tmp_path) -> None:
    asked, owner = spilling((A, B), [Span(B, 0, LAYERS)], 1 << 62)
    kv = asked.model.kv
    turn(asked, OTHER)
    drain(owner, asked)
    kv.cached_bytes_max = kv.bytes
    make_old(OTHER, owner, asked)
    turn(asked, PROMPT[:100])
    drain(owner, asked)
    assert coverage(asked).protected_tokens == PAGE_TOKENS
    assert not open_files(tmp_path), "an old conversation gives way without being written"

    kv.cached_bytes_max = 0
    kv.trim()
    drain(asked)
    assert spilled_pages(asked, PROMPT[:100]) == [True]
    assert not any(spilled_pages(asked, OTHER))
    assert not kv.copies.bytes


@first_family
def test_the_disk_reveals_nothing_and_a_flush_frees_it(pair) -> None:
    asked, owner = pair
    asked.until(begin(asked, PROMPT), 2)
    drain(owner, asked)
    (file,) = open_files(folder_of(asked))
    assert (file.stat().st_nlink, [*folder_of(asked).iterdir()]) == (0, [])
    data, kv = file.read_bytes(), asked.model.kv
    assert len(data) >= kv.copies.spilled_bytes > 0
    for prefix in path_of(asked):
        assert kv.read(prefix, prefix.spilled).data[:64].tobytes() not in data
    kv.flush()
    assert not any(spilled_pages(asked))
    until(lambda: not open_files(folder_of(asked)))


@first_family
def test_an_old_conversation_gives_its_blocks_to_one_in_use(pair) -> None:
    asked, owner = pair
    for prompt in PROMPT[:100], OTHER:
        turn(asked, prompt)
    drain(owner, asked)
    old_bytes = sum(extent.bytes for each in path_of(asked, OTHER) for extent in each.extents)
    make_old(OTHER, owner, asked)
    turn(asked, PROMPT)
    drain(owner, asked)
    assert (any(spilled_pages(asked, OTHER)), all(spilled_pages(asked))) == (False, True)
    (file,) = open_files(folder_of(asked))
    assert (
        file.stat().st_blocks * 512 <= file.stat().st_size - 0.9 * old_bytes < file.stat().st_size
    )


def test_a_file_system_without_holes_gets_its_space_back(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(spill_file, "PUNCH_HOLE", 1 << 30)  # Linux answers as it does for exFAT
    file, data = SpillFile(tmp_path), np.arange(1 << 18, dtype=np.int32).view(np.uint8)
    first, *middle, last = (file.append([Copy(1, data, False)])[0] for _ in range(49))
    file.free(middle)
    used_bytes = sum(one.stat().st_blocks * 512 for one in open_files(tmp_path))
    assert used_bytes < spill_file.SEGMENT_BYTES_MIN + 2 * data.nbytes
    assert [*map(file.read, (first, middle[0], last))] == [data.tobytes(), None, data.tobytes()]


def test_a_damaged_page_is_computed_again(pair, exact, cache_clock) -> None:
    asked, owner = pair
    request = asked.until(begin(asked, PROMPT), 3)
    drain(owner, asked)
    extent = path_of(asked)[3].extents[0]
    (link,) = open_files(folder_of(asked))
    with link.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, extent.offset + 99)
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1]), extent.offset + 99)
    assert resumes_at(asked, request, owner) <= 3 * PAGE_TOKENS
    assert exact(request)
    disk = asked.model.kv.copies.spill
    disk.start()
    until(lambda: not disk.is_active)
    assert asked.model.spill_fault == "failing", "writes that succeed do not end it"
    cache_clock.advance(GOOD_SERVICE_S)
    assert asked.model.spill_fault == ""


@pytest.mark.parametrize("fault", ["full", "failing"])
@first_family
def test_a_bad_disk_only_shortens_what_is_protected_until_it_is_mended(
    spilling, exact, tmp_path, monkeypatch, caplog, fault
) -> None:
    def refuse(*_arguments):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    reserve_bytes = 2 * free_bytes(tmp_path) if fault == "full" else 0
    asked, owner = spilling((A, B), [Span(B, 0, LAYERS)], reserve_bytes=reserve_bytes)
    with monkeypatch.context() as broken:
        broken.setattr(spill_file.os, "pwrite", refuse)
        request = asked.until(begin(asked, PROMPT, 40), 3)
        drain(owner, asked)
    asked.model.kv.trim()
    assert (asked.model.kv.bytes, asked.model.spill_fault) == (0, fault)
    assert caplog.text.count(f"copies are not kept in {folder_of(asked)}") == 1
    disk = asked.model.kv.copies.spill
    disk._kept_free_bytes = disk._retry_at_s = 0
    asked.until(request, 39)
    drain(owner, asked)
    assert (spilled_pages(asked), asked.model.spill_fault) == ([True] * PAGES, "")
    asked.finish()
    assert exact(request)


@first_family
def test_a_stalled_disk_holds_up_no_token_and_gets_the_rest_afterwards(
    pair, exact, thaw, monkeypatch
) -> None:
    asked, owner = pair
    kv, append = asked.model.kv, SpillFile.append
    overdraft = 2 * kv.formats[16].packed_bytes(kv.formats[16].all_shards)
    monkeypatch.setattr(copies, "OVERDRAFT_BYTES_MAX", overdraft // 2)
    monkeypatch.setattr(SpillFile, "append", lambda *both: thaw.wait() and append(*both))
    request = asked.until(begin(asked, PROMPT), 5)
    until(lambda: asked.model.spill_fault == "slow")
    assert kv.copies.bytes <= overdraft
    thaw.set()
    drain(owner, asked)
    assert (spilled_pages(asked), asked.model.spill_fault) == ([True] * PAGES, "")
    assert coverage(asked).protected_tokens == FULL
    assert resumes_at(asked, request, owner) == FULL
    assert exact(request)


@pytest.mark.parametrize(
    ("stall_s", "page_s", "resumed"),
    [(40, 10, FULL), (40, 4, 0), (DISK_STALL_S + 1, 1000, 0)],
    ids=["computing takes longer", "computing is faster", "the disk has failed"],
)
@first_family
def test_a_read_that_stalls_is_waited_for_unless_computing_is_faster(
    pair, exact, cache_clock, thaw, monkeypatch, stall_s, page_s, resumed
) -> None:
    asked, owner = pair
    request = asked.until(begin(asked, PROMPT), 3)
    drain(owner, asked)
    reading, read = threading.Event(), SpillFile.read
    monkeypatch.setattr(
        SpillFile, "read", lambda *both: (reading.set(), thaw.wait(), read(*both))[-1]
    )
    asked.scheduler.times.prefill_token_s = page_s / PAGE_TOKENS
    before = request.stats.computed_tokens
    owner.close()
    until(lambda: asked.scheduler.turn() or reading.is_set())
    cache_clock.advance(stall_s)
    asked.model.board.clock.advance(max(POLL_S))
    asked.scheduler.turn()
    assert (asked.model.spill_fault == "slow") == (stall_s > DISK_STALL_S)
    thaw.set()
    asked.finish()
    replayed = request.stats.computed_tokens - before
    assert (len(request.tokens) - 1 - replayed) // PAGE_TOKENS * PAGE_TOKENS == resumed
    assert exact(request)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(1, 2)))
def test_whatever_moves_to_the_disk_during_a_loss_the_logits_stay(
    spilling, route, exact, monkeypatch, seed
) -> None:
    monkeypatch.setattr(spill, "BATCH_BYTES", 1)
    rng, three = Random(seed), spilling((A, B, C), route, 1 << 62)
    request = three[0].until(begin(three[0], PROMPT, 150), rng.randrange(2, 140))
    drain(*three)
    protected = coverage(three[0]).protected_tokens
    for each in three:
        each.model.kv.copies.spill.start()
    assert resumes_at(three[0], request, three.pop(rng.randint(1, 2))) >= protected >= FULL
    assert exact(request)
