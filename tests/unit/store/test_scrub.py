"""Every damaged file of a state directory and a store is restored, or is named."""

import os
import shutil
from pathlib import Path
from random import Random

import pytest

from coeld import state_files
from coeld.errors import BadModelFile
from coeld.store.checksums import keep_crc32, kept_crc32
from coeld.store.integrity import manifest_files
from coeld.store.integrity.scrub import (
    REBUILT,
    STATE_FILES,
    FileCheck,
    remove_leftovers,
    scrub_weights,
)
from coeld.store.manifest import parse_manifest
from coeld.store.staging import Staging
from coeld.store.store import Store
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
    assert not manifest_files.is_unconfirmed(path)
    flip_a_number(path)
    with pytest.raises(BadModelFile, match="checksum is wrong"):
        store.manifest("tiny")
    assert [each.model for each in checked(store).damaged] == ["tiny"]


def test_a_manifest_without_any_checksum_gets_one_and_stays_unconfirmed(store):
    without_checksum(path := store.manifest_path("tiny"))
    before, installed_ns = store.manifest("tiny"), store.installed_ns("tiny")
    assert not checked(store).repaired
    assert (parse_manifest(path.read_bytes()), store.installed_ns("tiny")) == (before, installed_ns)
    flip_a_number(path)
    assert store.manifest("tiny") == before
    assert checked(store).repaired == [path]
    assert manifest_files.is_unconfirmed(path)
    store.remove("tiny")
    assert not [*path.parent.iterdir()]


def test_only_old_files_of_no_model_and_no_import_are_leftovers(store):
    staging = Staging(store, "next")
    staging.partial.mkdir()
    needed, unused = staging.put(b"imported"), store.put(b"unused")
    assert remove_leftovers(store, age_s=3600) == 0
    assert remove_leftovers(store, age_s=0) == unused.bytes
    store.verify([needed, *store.manifest("tiny").blobs()])
    without_checksum(store.manifest_path("tiny"))
    store.manifest_path("tiny").write_bytes(b"")
    with pytest.raises(BadModelFile):
        remove_leftovers(store, age_s=0)
