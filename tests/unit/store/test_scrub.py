"""Every damaged file of a state directory and a store is restored, or is named."""

import os
import shutil
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from coeld import state_files
from coeld.agent.repair.file_check import REBUILT, STATE_FILES, FileCheck
from coeld.agent.shared_state.alias_file import add_aliases, read_aliases
from coeld.errors import BadModelFile
from coeld.store.checksums import keep_crc32, kept_crc32
from coeld.store.encoders import Encoders
from coeld.store.integrity.scrub import (
    remove_leftovers,
    scrub_weights,
    unused_weights,
)
from coeld.store.manifest import parse_manifest
from coeld.store.staging import Staging
from coeld.store.store import Store
from coeld.swarm.table.aliases import merged
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Alias
from tests.fakes.fake_model import install
from tests.harness.damage import KINDS, damage, files_in, flip_a_number, without_checksum

SAMPLES = Path(__file__).parents[2] / "samples"


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _file: None)
    install(tmp_path / "store", salt=1, layers=1)
    return Store(tmp_path / "store")


def checked(store):
    check = FileCheck(fix=True)
    check.state(store.root.with_name("state"))
    check.store(store)
    return check


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("has_spare", [True, False])
def test_every_damaged_file_is_restored_or_named(store, tmp_path, kind, has_spare):
    for sample in "members-1", "state-1":
        ignored = shutil.ignore_patterns("local-storage.json", "agent.toml")
        shutil.copytree(SAMPLES / sample, tmp_path / "state", ignore=ignored, dirs_exist_ok=True)
    shutil.copytree(SAMPLES / "encoder-1/encoders", store.root / "encoders")
    assert not checked(store).damaged
    intact, rng = {path: path.read_bytes() for path in files_in(tmp_path)}, Random(kind)
    assert len(intact) > 20
    for path in intact:
        spare = state_files.spare_of(path)
        damage(path, kind, rng)
        if not has_spare and spare in intact:
            damage(spare, kind, rng)
        named = [Path(each.path).name for each in checked(store).damaged]
        named += [ref.sha256 for refs in scrub_weights(store)[1].values() for ref in refs]
        if path.suffix == ".spare" or (has_spare and spare in intact):
            assert (path.read_bytes(), named) == (intact[path], []), path
        elif STATE_FILES.get(path.name) != REBUILT and named != [path.name]:
            assert kind == "cut", path
            assert path.read_bytes().split() == intact[path].split(), "only the checksum was cut"
        for each in {path, spare} & intact.keys():
            each.unlink(missing_ok=True)
            each.write_bytes(intact[each])


def test_the_crc32_that_an_earlier_release_left_verifies_its_manifest(store):
    without_checksum(path := store.manifest_path("tiny"))
    keep_crc32(path)
    if kept_crc32(path) is None:
        pytest.skip("this file system has no extended attributes")
    flip_a_number(path)
    with pytest.raises(BadModelFile, match="checksum is wrong"):
        store.manifest("tiny")
    assert [each.model for each in checked(store).damaged] == ["tiny"]


def test_a_manifest_without_any_checksum_gets_one(store):
    without_checksum(path := store.manifest_path("tiny"))
    before, installed_ns = store.manifest("tiny"), store.installed_ns("tiny")
    assert not checked(store).repaired
    assert (parse_manifest(path.read_bytes()), store.installed_ns("tiny")) == (before, installed_ns)
    flip_a_number(path)
    assert store.manifest("tiny") == before
    assert checked(store).repaired == [path]
    store.remove("tiny")
    assert not [*path.parent.iterdir()]


def test_only_old_files_of_no_model_and_no_import_are_leftovers(store):
    staging = Staging(store, "next")
    staging.partial.mkdir()
    needed, unused = staging.put(b"imported"), store.put(b"unused")
    assert remove_leftovers(store, unused_weights, age_s=3600) == 0
    assert remove_leftovers(store, unused_weights, age_s=0) == unused.bytes
    store.verify([needed, *store.manifest("tiny").blobs()])
    without_checksum(store.manifest_path("tiny"))
    store.manifest_path("tiny").write_bytes(b"")
    with pytest.raises(BadModelFile):
        remove_leftovers(store, unused_weights, age_s=0)


def test_a_lost_manifest_keeps_its_weights_and_its_place_and_is_restored(store):
    shutil.copytree(SAMPLES / "encoder-1/encoders", store.root / "encoders")
    checked(store)
    tiny = store.manifest("tiny")
    store.save(replace(tiny, name="twin"))
    lost = [store.manifest_path("tiny"), Encoders(store).manifest_path("bert")]
    for path in lost:
        path.unlink()
    store.remove("twin")
    store.record_order()
    assert unused_weights(store) == []
    assert checked(store).repaired == lost
    store.verify(store.manifest("tiny").blobs())
    assert state_files.read_words(store.root / "order")[0] == "tiny"


def test_removing_a_model_leaves_weights_that_it_does_not_name(store):
    orphan = store.put(b"its manifest and the spare copy are lost")
    store.remove("tiny")
    assert store.blob_names() == {orphan.sha256}


def test_a_model_that_a_release_without_spare_copies_removed_stays_removed(store):
    store.manifest_path("tiny").unlink()
    store.delete(store.blob_names())
    assert (checked(store).damaged, store.names(), store.lost_manifests()) == ([], [], [])


@pytest.mark.parametrize("mistake", ["", "checksum line", "syntax", "type"])
def test_an_edited_alias_wins_on_all_devices_or_the_edit_is_kept(store, mistake):
    add_aliases(store, peers := (Alias("x", 1, "tiny", Defaults(system="old")),))
    path = store.root / "aliases.json"
    text = path.read_text() if mistake == "checksum line" else path.read_text().rstrip()
    edit = text.replace('"old"', {"syntax": '"new', "type": "7"}.get(mistake, '"new"'))
    path.write_text(edit)
    checked(store)
    assert state_files.is_intact(path)
    assert merged(read_aliases(store), peers)[0].defaults.system == ("old" if mistake else "new")
    assert [each.read_text() for each in store.root.glob("*.rejected")] == [edit] * bool(mistake)
