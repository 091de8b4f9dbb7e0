"""The shared table merges alike in any order, and a removed device cannot write to it."""

from functools import reduce
from random import Random

import pytest

from coeld.swarm.table.key_changes import (
    after_message,
    current_key,
    excluded_by,
    message_for,
    with_removal,
)
from coeld.swarm.table.replication import merged, with_member, with_rows
from coeld.wire.demand import Alias
from coeld.wire.shared_table import ApiKeyRow, DeletionRow, MemberRow, SharedTable, TokenRecord
from lab.sizes import sized

SWARM = SharedTable(members=tuple(MemberRow(name, name=name) for name in "abxy"))


def changed(table: SharedTable, rng: Random) -> SharedTable:
    name, number, flag = rng.choice("abxy"), rng.randrange(3), rng.random() < 0.3
    if rng.random() < 0.1:
        return with_removal(table, "first", rng.randbytes(8).hex(), name, {*"abxy"} - {name})
    token = TokenRecord(name, 0, 1, "valid", "password")
    rows = rng.choice([
        SharedTable(members=(MemberRow(name, number, flag),)),
        SharedTable(tokens=((token, token.ended("revoked"), token.ended("expired"))[number],)),
        SharedTable(api_keys=(ApiKeyRow(name, str(number), flag),)),
        SharedTable(aliases=(Alias(name, number, rng.choice(["m", "n", ""])),)),
        SharedTable(deletions=(DeletionRow(name, "m", "hash", number, flag),)),
    ])  # fmt: skip
    return with_rows(table, rows)


@pytest.mark.parametrize("seed", range(sized(15, 50)))
def test_merging_is_commutative_associative_and_idempotent(seed: int) -> None:
    rng, history, copies = Random(seed), [], [SWARM] * 4
    for _ in range(60):
        one, other = rng.sample(range(4), 2)
        is_merge = rng.random() < 0.3
        copies[one] = merged(copies[one], copies[other]) if is_merge else changed(copies[one], rng)
        history.append(copies[one])
    for _ in range(10):
        a, b, c = rng.sample(history, 3)
        assert (merged(a, b), merged(a, a)) == (merged(b, a), a)
        assert merged(merged(a, b), c) == merged(a, merged(b, c))
    rng.shuffle(history)
    assert reduce(merged, history) == reduce(merged, copies), "an old copy brings nothing back"


def test_a_member_that_missed_a_removal_passes_on_nothing_that_grants_access() -> None:
    before = with_rows(SWARM, SharedTable(api_keys=(ApiKeyRow("app", "hash"),)))
    a = with_removal(before, "first", "secret", "x", "aby")
    written_by_x = SharedTable(
        members=(MemberRow("x", 99), MemberRow("x under a new id")),
        tokens=(TokenRecord("token", 0, 1, "valid", "password"),),
        api_keys=(ApiKeyRow("app", "owner:hash"), ApiKeyRow("new", "other")),
    )
    b = with_rows(before, written_by_x)
    both = after_message(a, "", "fresh", "b", message_for(b, "a"))
    assert both == after_message(b, "first", "fresh", "a", message_for(a, "b"))
    assert (both.members, both.api_keys) == (a.members, a.api_keys)
    assert [record.state for record in both.tokens] == ["revoked"]


def test_a_removed_device_cannot_make_a_member_think_that_it_is_out() -> None:
    a = with_removal(SWARM, "first", "secret", "x", "aby")
    x = with_removal(SWARM, "first", "counter", "a", "bxy")
    b = merged(SWARM, x)
    for sender, table in (("x", x), ("b", b)):
        assert after_message(a, "", "fresh", sender, message_for(table, "a")) == a


def test_a_device_that_is_out_learns_it_and_misleads_nobody() -> None:
    a = with_removal(SWARM, "first", "secret", "x", "aby")
    x = after_message(SWARM, "first", "fresh", "a", message_for(a, "x"))
    assert (excluded_by(x), x.members) == ("a", ())
    assert current_key(x, "first") not in ("first", current_key(a, "first"))
    assert after_message(SWARM, "first", "fresh", "x", message_for(x, "b")) == SWARM


def test_two_devices_that_are_removed_at_once_cannot_derive_the_key_together() -> None:
    a = with_removal(SWARM, "first", "known to y", "x", "aby")
    b = with_removal(SWARM, "first", "known to x", "y", "abx")
    both = after_message(a, "", "fresh", "b", message_for(b, "a"))
    assert both == after_message(b, "", "unused", "a", message_for(both, "b"))
    assert [row.id for row in both.members] == ["a", "b"]
    assert current_key(both, "") != current_key(merged(a, b), "")


@pytest.mark.parametrize(
    ("machine", "running", "is_replaced"),
    [("pi", (), True), ("pi", ("old",), False), ("", (), False)],
)
def test_a_reinstalled_device_replaces_itself(machine, running, is_replaced) -> None:
    old = MemberRow("old", machine=machine)
    table = with_member(with_member(SWARM, old, ()), MemberRow("new", machine=machine), running)
    assert (table.member("old") is None) == is_replaced
    assert with_member(table, old, ("new",)).member("old"), "one that still runs returns"
