"""The text of a join token, and the merging of the records that members keep.

`tests/samples/tokens-1` is never regenerated. Its secrets were made for this test.
"""

import functools
from pathlib import Path
from random import Random

import pytest
from msgspec import structs

from coeld.errors import BadRequest
from coeld.swarm.table.replication import merged
from coeld.trust import join_token, swarm_key
from coeld.trust.invitation import read_code
from coeld.trust.join_token import PREFIX, TOKENS_MAX, check_room, new_token, parse
from coeld.wire.shared_table import SharedTable
from lab.sizes import sized

SAMPLES = Path(__file__).parents[2] / "samples"
TEXT = (SAMPLES / "tokens-1/token").read_text().strip()
TOKEN = parse(TEXT, "the sample")


def test_a_token_and_a_swarm_file_of_the_first_version_open() -> None:
    key = swarm_key.read(SAMPLES / "tokens-1")
    assert (TOKEN.expires_at, TOKEN.founds) == (1798434000, True)
    assert (TOKEN.text, TOKEN.addresses) == (TEXT, ("192.168.1.20:1884",))
    assert (key.tokens, key.founded_by) == ((TOKEN.record,), TOKEN.id)


def test_a_swarm_file_from_before_tokens_has_none() -> None:
    key = swarm_key.read(SAMPLES / "state-1")
    assert (key.tokens, key.founded_by) == ((), "")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_line_breaks_and_the_encoding_are_ignored(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "token").write_text(f" {TEXT[:40]}\r\n  {TEXT[40:]}\r\n", encoding)
    assert join_token.read_file(str(tmp_path / "token")) == TOKEN


def test_every_damaged_token_is_refused_without_being_quoted() -> None:
    cut = [TEXT[:end] for end in range(len(TEXT))]
    typos = [f"{TEXT[:at]}{c}{TEXT[at + 1 :]}" for at in range(len(TEXT) - 1) for c in "a7é"]
    for text in {*cut, *typos} - {TEXT}:
        with pytest.raises(BadRequest, match="the file") as refusal:
            parse(text, "the file")
        assert text[12:24] not in str(refusal.value) or len(text) < 24
    with pytest.raises(BadRequest, match="newer coeld"):
        parse(f"{PREFIX}2abc", "the file")


def test_a_token_in_the_wrong_place_is_not_quoted() -> None:
    for read in (read_code, join_token.read_file):
        with pytest.raises(BadRequest) as refusal:
            read(TEXT)
        assert TEXT[12:24] not in str(refusal.value)
    assert TOKEN.record.password not in repr(TOKEN.record)
    assert repr(TOKEN) == f"Token({TOKEN.id})"


def test_an_edited_token_is_another_token() -> None:
    for change in ({"expires_at": TOKEN.expires_at + 1}, {"founds": False}):
        edited = structs.replace(TOKEN, **change).record
        assert edited.id != TOKEN.id
        assert edited.password != TOKEN.record.password


def test_swarms_of_one_token_have_unrelated_keys_and_rank_by_age() -> None:
    times = TOKEN.created_at + 1, TOKEN.created_at + 2, 5  # the last clock was never set
    swarms = [swarm_key.founded("home", TOKEN, now) for now in times]
    assert len({swarm.key for swarm in swarms}) == 3
    assert sorted(swarms, key=lambda swarm: swarm.rank) == swarms


@pytest.mark.parametrize("seed", range(sized(6, 20)))
def test_records_merge_alike_in_any_order(seed: int) -> None:
    rng = Random(seed)
    records = [new_token(0, rng.randint(1, 30), False).record for _ in range(TOKENS_MAX + 8)]
    lists = [
        [
            rng.choice((r, r, r.ended("expired"), r.ended("revoked")))
            for r in rng.sample(records, 20)
        ]
        for _ in range(5)
    ]
    states: dict[tuple[int, str], set[str]] = {}
    for record in (record for each in lists for record in each):
        states.setdefault((record.expires_at, record.id), set()).add(record.state)
    expected = [
        (key[1], next(s for s in ("expired", "revoked", "valid") if s in states[key]))
        for key in sorted(states)[-TOKENS_MAX:]
    ]
    for _ in range(5):
        tables = [SharedTable(tokens=tuple(each)) for each in rng.sample(lists, len(lists))]
        result = functools.reduce(merged, tables).tokens
        assert [(record.id, record.state) for record in result] == expected


def test_a_revoked_token_is_not_dropped_before_its_expiry() -> None:
    full = [new_token(0, 100, False).record.ended("revoked") for _ in range(TOKENS_MAX)]
    with pytest.raises(BadRequest, match="limit"):
        check_room(full, new_token(99, 100, False))
    later = new_token(100, 100, False)
    check_room(full, later)
    assert (
        later.record
        in merged(SharedTable(tokens=tuple(full)), SharedTable(tokens=(later.record,))).tokens
    )
