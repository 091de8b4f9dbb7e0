"""An edit of aliases.json is applied, or reported with its line and left for correction."""

import json
import os
from random import Random

import pytest

from coeld import state_files
from coeld.agent.repair.file_check import FileCheck
from coeld.agent.shared_state.alias_file import FILE, add_aliases, read_aliases, rejected_edit
from coeld.store.store import Store
from coeld.swarm.table.aliases import merged
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Alias
from tests.harness.damage import damage

BEFORE = (
    Alias("ada", 1, "small", Defaults(stop=("END",))),
    Alias("house", 2, "big", Defaults(system="old", temperature=0.5, fallbacks=("small",))),
)


@pytest.fixture
def store(tmp_path):
    add_aliases(found := Store(tmp_path), BEFORE)
    return found


def edit(store, old, new, encoding="utf-8"):
    """Saves the file with one value a line, and returns the text."""
    text = json.dumps(json.loads(state_files.read_spare(store.root / FILE)), indent=2)
    assert old in text
    (store.root / FILE).write_text(text := text.replace(old, new), encoding)
    return text


def daemons_check(store, elsewhere=()):
    (check := FileCheck(fix=True, keeps_edits=True, elsewhere=elsewhere)).store(store)
    return check


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_an_edit_in_any_encoding_wins_over_the_other_members_copies(store, encoding):
    edit(store, '"old"', '"Küche"', encoding)
    assert not daemons_check(store).rejected_edit
    assert state_files.is_intact(store.root / FILE)
    ada, house = merged(read_aliases(store), BEFORE)
    assert (ada, house.defaults.system) == (BEFORE[0], "Küche")


def test_names_are_spelled_as_the_command_spells_them(store):
    (store.root / FILE).write_text(
        '{"aliases": [["Me/Cook:v1", 0, "Big:latest", {"fallbacks": ["Small"]}]]}'
    )
    added = Alias("me--cook-v1", 3, "big", Defaults(fallbacks=("small",)), "me/cook:v1")
    assert read_aliases(store) == (*BEFORE, added)


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('"old"', "'new'", "JSON is invalid"),
        ('"old",', '"old", // mine', "no comments"),
        ('"END"', '"END" /* mine */', "no comments"),
        ('{\n  "', '```json\n{\n  "', "Markdown code fence"),
        ('"END"', '"END",]', "trailing comma"),
        ('"fallbacks"', '"fallback"', 'did you mean "fallbacks"'),
        ('"old"', '"old", "colour": 1', '"colour" is unknown'),
        ("0.5", "7", "<= 2"),
        ('"END"', "17", "expected `str`"),
        ('"big"', '"big one"', "at most 64 letters"),
        ('          "small"', '          "small "', "at most 64 letters"),
        ('"big"', '"bigg"', 'no model "bigg" is installed (did you mean "big"?)'),
        ('          "small"', '          "other"', 'no model "other" is installed'),
        ('"version": 2', '"version": 9', "invalid enum value"),
    ],
)
def test_a_mistake_is_reported_with_its_line_until_it_is_corrected(store, old, new, cause):
    text = edit(store, old, new)
    line = text.count("\n", 0, text.index(new)) + 1
    check = daemons_check(store)
    assert f"line {line}, column" in check.rejected_edit
    assert cause in check.rejected_edit
    assert (check.damaged, read_aliases(store)) == ([], BEFORE)
    assert (store.root / FILE).read_text() == text
    edit(store, '"old"', '"new"')
    assert (rejected_edit(store), read_aliases(store)[1].defaults.system) == ("", "new")


def test_an_edit_waits_until_the_daemon_knows_of_the_model_that_it_names(store):
    edit(store, '"big"', '"Huge:Q4"')
    assert 'no model "huge-q4"' in daemons_check(store).rejected_edit
    assert not daemons_check(store, {"huge-q4"}).rejected_edit
    assert (rejected_edit(store), read_aliases(store)[1].target) == ("", "huge-q4")


def test_a_file_in_a_legacy_encoding_is_reported(store):
    edit(store, '"old"', '"Küche"', "cp1252")
    assert "is not UTF-8" in rejected_edit(store)


@pytest.mark.parametrize(
    ("count", "system_chars", "cause"), [(1, 5 << 20, "4 MiB"), (5000, 1, "over 4096 entries")]
)
def test_an_edit_that_is_too_large_to_share_is_reported(store, count, system_chars, cause):
    rows = [[f"a{index}", 1, "big", {"system": "x" * system_chars}] for index in range(count)]
    (store.root / FILE).write_text(json.dumps({"aliases": rows}))
    assert cause in rejected_edit(store)
    assert read_aliases(store) == BEFORE


def test_a_checksum_that_was_left_in_is_reported(store):
    path = store.root / FILE
    later_s = path.stat().st_mtime + 60
    path.write_text(path.read_text().replace("old", "new"))
    os.utime(path, (later_s, later_s))
    assert "line 2, column 1: this line is a checksum" in daemons_check(store).rejected_edit


@pytest.mark.parametrize("kind", ["emptied", "zeroed", "cut", "flipped"])
def test_damage_is_repaired_and_not_taken_for_an_edit(store, kind):
    for seed in range(10):
        damage(store.root / FILE, kind, Random(seed))
        assert not daemons_check(store).rejected_edit, seed
        assert state_files.is_intact(store.root / FILE), seed
        assert read_aliases(store) == BEFORE, seed


def test_a_later_change_keeps_the_rejected_edit_in_a_file(store):
    text = edit(store, '"fallbacks"', '"fallback"')
    add_aliases(store, [added := Alias("new", 3, "big")])
    assert (read_aliases(store), rejected_edit(store)) == ((*BEFORE, added), "")
    assert (store.root / f"{FILE}.rejected").read_text() == text
