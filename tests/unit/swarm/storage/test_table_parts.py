"""Disks that decide at the same time cover the n-gram table twice, and never lose a part."""

from random import Random

import pytest

from coeld.ids import Lot
from coeld.swarm.storage.disk import StoredBlob, Wanted
from coeld.swarm.storage.table_parts import TableCopies
from lab.sizes import sized

PARTS, BATCH = 175, 8
ALL = frozenset(range(PARTS))
Disks = dict[str, set[int]]


def seen_by(host: str, disks: Disks) -> TableCopies:
    return TableCopies(host, {h: sum(1 << part for part in held) for h, held in disks.items()})


def settle(disks: Disks, rooms: dict[str, int]) -> None:
    """All fetch a batch at the same time, again and again."""
    while True:
        batches = {
            host: seen_by(host, disks).to_fetch(ALL - held, rooms[host] - len(held))[:BATCH]
            for host, held in disks.items()
        }
        if not any(batches.values()):
            return
        for host, batch in batches.items():
            disks[host] |= {*batch}


def copies(disks: Disks) -> list[int]:
    return [sum(part in held for held in disks.values()) for part in range(PARTS)]


@pytest.mark.parametrize("seed", range(sized(4, 10)))
def test_small_disks_share_the_second_copy_with_a_tenth_of_room_to_spare(seed: int) -> None:
    rng = Random(seed)
    weights = [rng.uniform(1, 3) for _ in range(rng.randint(2, 6))]
    rooms = {
        f"10.0.{seed}.{n}": round(1.1 * PARTS * w / sum(weights)) for n, w in enumerate(weights)
    }
    disks = {host: set() for host in rooms} | {"importer": set(ALL)}
    settle(disks, rooms | {"importer": PARTS})
    assert min(copies(disks)) == 2, seed
    assert all(len(disks[host]) <= room for host, room in rooms.items()), seed


@pytest.mark.parametrize("seed", range(sized(4, 10)))
def test_two_disks_that_fill_up_without_hearing_of_each_other_miss_no_part(seed: int) -> None:
    disks = {f"10.0.{seed}.1": set(), f"10.0.{seed}.2": set(), "importer": set(ALL)}
    one, two = (seen_by(host, disks).to_fetch(ALL, PARTS // 2 + 1) for host in [*disks][:2])
    assert {*one, *two} == ALL, seed


def test_a_large_disk_takes_all_and_a_small_one_only_what_has_become_rare() -> None:
    disks = {"a": set(ALL), "b": set()}
    rooms = {"a": PARTS, "b": PARTS, "c": PARTS, "d": PARTS - 1}
    settle(disks, rooms)
    disks |= {"c": set(), "d": set()}
    settle(disks, rooms)
    assert [len(held) for held in disks.values()] == [PARTS, PARTS, PARTS, 0]
    del disks["a"], disks["b"]
    settle(disks, rooms)
    assert len(disks["d"]) == PARTS - 1


@pytest.mark.parametrize("seed", range(sized(4, 10)))
@pytest.mark.parametrize("kept", [1, 2])
def test_disks_that_delete_on_outdated_records_leave_enough_copies(seed: int, kept: int) -> None:
    rng = Random(seed)
    disks = {f"10.0.0.{n}": set(rng.sample(range(PARTS), 120)) for n in range(4)}
    before, views = copies(disks), {host: seen_by(host, disks) for host in disks}
    for host, view in views.items():
        disks[host] -= {*view.deletable(disks[host], kept)}
    assert copies(disks) == [min(count, kept) for count in before], seed


def test_third_copies_go_before_experts_and_second_copies_after_them() -> None:
    table = seen_by("me", {host: set(ALL) for host in ("me", "b", "c")})
    parts = {at: StoredBlob(f"part {at}", 10, ()) for at in range(PARTS)}
    expert = StoredBlob("expert", 10, [Lot(0, 0)])
    deleted = Wanted((), (), {Lot(0, 0): 1}, table=table).to_delete([expert], 1 << 40, parts)
    third, second = table.deletable(parts, 2), table.deletable(parts, 1)
    assert 0 < len(third) < len(second) < PARTS
    assert deleted[: len(third) + 1] == [*(parts[at] for at in third), expert]
    assert len(deleted) == len(second) + 1
