"""What the disk cache writes, keeps and deletes on real engines, and what a bad disk costs."""

import threading
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from coeld.engine.model.kv_cache import disk_cache
from coeld.engine.model.kv_cache.disk_cache import DiskCache
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.host.saved_prompts import tenant_in
from coeld.wire.health import DISK_STALL_S
from lab.engines.span_devices import A, B, drain, random_tokens, routed
from lab.waiting import until
from tests.harness.cached_turns import begin, finishes, turn

FULL = 4 * PAGE_TOKENS
PROMPT, OTHER, THIRD = (random_tokens(Random(seed), FULL + 20) for seed in range(3))


def files(tmp_path: Path) -> list[Path]:
    return sorted(tmp_path.glob("*/*/*"))


def test_short_prompts_are_saved_when_used_again_and_private_ones_never(restart, tmp_path) -> None:
    turn(asked := restart(), PROMPT[:140])
    asked.ask(2, OTHER)
    asked = restart()
    assert not files(tmp_path)
    for _ in range(2):
        turn(asked, PROMPT[:140])
    assert turn(restart(), PROMPT[:140]).stats.reused == 2 * PAGE_TOKENS
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")} == {0}
    assert turn(restart(identity="another model"), PROMPT[:140]).stats.reused == 0


def test_each_precision_keeps_its_own_files_of_a_prompt(restart) -> None:
    reused = []
    for bits in 8, 16, 8, 16:
        (asked := restart()).scheduler.kv_bits = bits
        reused.append(turn(asked, PROMPT, 1).stats.reused)
    assert reused == [0, 0, FULL, FULL]


@pytest.mark.parametrize(
    "damage",
    [
        lambda data, _other: data[:-9],
        lambda data, _other: data[:5000] + bytes([data[5000] ^ 1]) + data[5001:],
        lambda _data, _other: b"",
        lambda _data, other: other,
    ],
    ids=["cut", "one bit", "empty", "of another page"],
)
def test_a_damaged_file_is_never_used_and_is_written_anew(restart, tmp_path, damage) -> None:
    expected = turn(asked := restart(), PROMPT).tokens
    asked.close()
    *_, third, second, _first = sorted(files(tmp_path), key=lambda path: path.stat().st_mtime)
    second.write_bytes(damage(second.read_bytes(), third.read_bytes()))
    request = turn(restart(), PROMPT)
    assert (request.stats.reused, request.tokens) == (PAGE_TOKENS, expected)
    assert turn(restart(), PROMPT).stats.reused == FULL


def test_size_and_daily_writes_are_bounded_across_restarts(restart, tmp_path, monkeypatch, caplog):
    calendar = SimpleNamespace(time=lambda: 1e9 + day * disk_cache.DAY_S)
    monkeypatch.setattr(disk_cache, "time", calendar)
    day = 0
    turn(asked := restart(), PROMPT)
    asked.close()
    bytes_max = 6 * files(tmp_path)[0].stat().st_size + 100

    def saved_pages() -> list[int]:
        kv = restart(bytes_max=bytes_max).model.kv
        fmt = kv.formats[asked.scheduler.kv_bits]
        paths = (kv.copies.path_of(fmt, each) for each in (PROMPT, OTHER, THIRD))
        return [[*map(kv.on_disk, path), 0].index(0) for path in paths]

    day = 1
    turn(restart(bytes_max=bytes_max), OTHER)
    assert saved_pages() == [2, 4, 0], "the older prompt is evicted from its end"
    turn(restart(bytes_max=bytes_max), THIRD)
    assert saved_pages() == [0, 4, 2], "the day's allowance is spent"
    assert caplog.text.count("daily write limit") == 1
    day = 2
    turn(restart(bytes_max=bytes_max), THIRD)
    assert saved_pages() == [0, 2, 4]
    assert len(files(tmp_path)) == 6


def test_a_flush_deletes_only_what_one_model_has_saved_before_it(restart, device, tmp_path) -> None:
    turn(restart(identity="another model"), THIRD)
    turn(asked := restart(), OTHER)
    peer = device(B)
    for each in asked, peer:
        each.model.kv.flush()
    turn(asked, PROMPT)
    asked = restart()
    assert len(files(tmp_path)) == 8
    routed([asked, peer])
    assert [turn(asked, each).stats.reused for each in (OTHER, PROMPT)] == [0, FULL]
    assert turn(restart(identity="another model"), THIRD).stats.reused == FULL


def test_a_hung_disk_holds_up_no_token_flush_or_close(
    restart, exact, cache_clock, thaw, monkeypatch
):
    turn(restart(), PROMPT)
    asked, reading = restart(), threading.Event()
    monkeypatch.setattr(DiskCache, "_read", lambda *_: reading.set() or not thaw.wait())
    monkeypatch.setattr(DiskCache, "_prepare", lambda *_: thaw.wait())
    waiting, running = begin(asked, PROMPT), begin(asked, OTHER)
    asked.until(running, 6)
    until(reading.is_set)
    assert waiting.sequence is None
    cache_clock.advance(DISK_STALL_S + 1)
    assert finishes(asked)
    asked.model.kv.trim(1 << 62)
    again = begin(asked, PROMPT)
    assert finishes(asked), "the disk is not tried again"
    assert all(map(exact, (waiting, running, again)))
    asked.model.kv.flush()
    asked.model.kv.disk.close(0)


def test_a_folder_that_cannot_be_written_is_reported_once(restart, tmp_path, caplog) -> None:
    (tmp_path / A).touch()
    asked = restart()
    assert [turn(asked, each).generated for each in (PROMPT, OTHER)] == [6, 6]
    asked.close()
    assert caplog.text.count("prompts are not saved") == 1


def test_a_page_is_saved_under_its_tenant_and_written_anew_after_a_sweep(restart, tmp_path) -> None:
    for tenant, prompt in (7, PROMPT), (0, OTHER):
        restart().ask(1, prompt, cache_prompt=True, tenant=tenant)
    asked = restart()
    assert sorted(tenant_in(path.name) for path in files(tmp_path)) == [0] * 4 + [7] * 4
    for path in tmp_path.glob("*/*/*.7"):
        path.unlink()
    for _ in range(2):
        assert asked.ask(1, PROMPT, cache_prompt=True, tenant=7).generated == 1
        drain(asked)
    assert restart().ask(1, PROMPT, cache_prompt=True, tenant=7).stats.reused == FULL
