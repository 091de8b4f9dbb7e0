"""A model stays in the store when the swarm serves another one under its name."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from coeld.agent.shared_state.kept_models import keep
from coeld.agent.weights.adoption import adopt
from coeld.errors import ModelError
from coeld.ids import ModelHash
from coeld.store.encoders import Encoders
from coeld.store.manifest import Manifest, parse_manifest
from coeld.store.store import NAME_PATTERN, Store
from coeld.swarm.models.conflicts import conflicts, kept_name
from coeld.swarm.storage.disk import Wanted
from coeld.ui.cli import main
from coeld.ui.models.conflicts import conflict_checks
from coeld.wire.demand import REPLACES_MAX, Installed, Release, replaced_by_update
from lab.models.importing import linked
from lab.models.tiny_encoders import write_encoder
from tests.fakes.fake_model import install
from tests.harness.weight_sync import Device


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


@pytest.fixture
def theirs(tmp_path: Path) -> Manifest:
    return replace(install(tmp_path / "theirs", salt=1), version=2)


def test_a_model_that_is_not_updated_by_the_swarms_is_kept_whole(store, theirs) -> None:
    mine = install(store.root)
    adopt(store, theirs)
    store.retire("tiny")
    kept = f"tiny-{mine.hash[:8]}"
    assert [(m.name, m.hash) for m in store.models()] == [("tiny", theirs.hash), (kept, mine.hash)]
    assert store.in_order()[0] == "tiny", "the default stays"
    store.verify(mine.blobs())
    (check,) = conflict_checks(store, None)
    assert (kept in check.found, check.advice) == (True, "")


def test_an_update_replaces_the_versions_that_it_names(store, theirs) -> None:
    mine = install(store.root)
    adopt(store, replace(theirs, replaces=(ModelHash("0" * 64), mine.hash)))
    store.retire("tiny")
    assert [manifest.hash for manifest in store.models()] == [theirs.hash]


def test_an_import_records_what_it_replaces_outside_its_hash(two_versions) -> None:
    first, second = two_versions.versions("tiny")
    assert parse_manifest(second.to_json()).replaces == (first.hash,)
    assert replace(second, replaces=()).hash == second.hash
    assert "replaces" not in first.to_json()
    assert len(replaced_by_update(second.hash, (first.hash,) * REPLACES_MAX)) == REPLACES_MAX


def test_a_fetch_does_not_replace_a_newer_model_that_was_installed_meanwhile(store, theirs) -> None:
    store.save(theirs)
    adopt(store, replace(theirs, version=1))
    assert store.models() == [theirs]


def test_a_closed_model_is_renamed_and_one_that_has_changed_is_not(store) -> None:
    mine = install(store.root)
    keep(store, "tiny", "0" * 64, is_open=False)
    assert store.names() == ["tiny"]
    keep(store, "tiny", mine.hash, is_open=False)
    assert store.names() == [kept_name("tiny", mine.hash)]
    store.verify(mine.blobs())


def test_the_disk_budget_deletes_nothing_of_a_kept_model(tmp_path, tiny_store, tiny) -> None:
    device = Device(linked(tiny_store, tmp_path / "store").root, disk_bytes=1)
    keep(device.store, "tiny", tiny.hash, is_open=True)
    device.open = tiny.demand()
    device.swarm = Wanted((), (), dict.fromkeys(device.open.lots(), 2))
    rounds = iter(range(3))  # the budget is its first job
    asyncio.run(device.until(lambda: next(rounds, None) is None))
    device.store.verify(tiny.blobs())


def test_an_embedding_model_is_kept_when_a_chat_model_takes_its_name(store, theirs) -> None:
    source = write_encoder(store.root.parent / "tiny")
    assert main(["model", "add", str(source), "--store", str(store.root)]) == 0
    encoders = Encoders(store)
    mine = encoders.manifest("tiny")
    adopt(store, theirs)
    (name,) = encoders.names()
    assert (name, encoders.manifest(name).hash) == (kept_name("tiny", mine.hash), mine.hash)
    encoders.verify(encoders.manifest(name))


def test_conflicts_are_known_from_the_model_lists_before_and_after_the_renaming() -> None:
    low, high = ModelHash("1" * 64), ModelHash("2" * 64)
    mine, served = Installed("m", Release(1, low)), Installed("m", Release(1, high))
    assert conflicts([served, mine]) == {"m-11111111": "m"}
    assert conflicts([served, replace(mine, name="m-11111111")]) == {"m-11111111": "m"}
    assert conflicts([mine, Installed("m", Release(2, high), replaces=(low,))]) == {}
    assert NAME_PATTERN.fullmatch(kept_name("m" * 64, low))


def test_nothing_is_adopted_or_fetched_into_a_store_that_has_just_vanished(store, theirs) -> None:
    install(store.root)
    assert store.names() == ["tiny"]
    store.root.rename(store.root.with_name("unmounted"))
    with pytest.raises(ModelError, match="is gone"):
        adopt(store.view(), theirs)
    with pytest.raises(ModelError, match="is gone"):
        Encoders(store.view()).files("bert").create()
    assert not store.root.exists()
