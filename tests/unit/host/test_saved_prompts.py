"""Saved prompts are deleted by the names of their files."""

import shutil
from itertools import product
from pathlib import Path

import pytest

from coeld.engine.serving.conversations.recall import Recall
from coeld.host import saved_prompts
from coeld.host.saved_prompts import FOLDER
from lab.daemons.driver import ROOT

MODELS, TENANTS = ("a" * 64, "b" * 64), (0, 7, 77)


def files(state: Path) -> set[Path]:
    return {path for path in (state / FOLDER).rglob("*") if path.is_file()}


def save(state: Path, model: str, tenant: int) -> set[Path]:
    names = f"{model}.f0-0/page-16.5e.{tenant}", f"{model}.conversations.{tenant}/tmp1.tmp"
    paths = {state / FOLDER / name for name in names}
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return paths


@pytest.mark.parametrize(("models", "tenants"), [*product((MODELS, MODELS[:1]), (TENANTS, (0, 7)))])
def test_only_the_files_of_kept_models_and_tenants_stay(tmp_path, models, tenants) -> None:
    saved = {owner: save(tmp_path, *owner) for owner in product(MODELS, TENANTS)}
    (allowance := tmp_path / FOLDER / saved_prompts.ALLOWANCE).touch()
    assert saved_prompts.sweep(tmp_path, models.__contains__, tenants.__contains__)
    assert files(tmp_path) == {allowance}.union(*map(saved.get, product(models, tenants)))


@pytest.mark.parametrize("sample", ["prefix-cache-1", "prefix-cache-2", "prefix-cache-3"])
def test_files_that_name_no_tenant_are_deleted(tmp_path, sample: str) -> None:
    shutil.copytree(ROOT / "tests/samples" / sample, tmp_path / FOLDER)
    assert files(tmp_path)
    assert saved_prompts.sweep(tmp_path, lambda _model: True)
    assert {path.name for path in (tmp_path / FOLDER).iterdir()} <= {saved_prompts.ALLOWANCE}


def test_files_that_name_their_tenant_are_kept_and_read(tmp_path) -> None:
    shutil.copytree(ROOT / "tests/samples/prefix-cache-4", tmp_path / FOLDER)
    before, (folder,) = files(tmp_path), (tmp_path / FOLDER).glob("*.conversations.*")
    model, _, tenant = folder.name.split(".")
    assert saved_prompts.sweep(tmp_path, model.__eq__, int(tenant).__eq__)
    assert files(tmp_path) == before
    recall = Recall(saved_prompts.conversations_stem(tmp_path, model))
    assert [*recall.entries().spellings.values()] == [('{"code":"4711"}',)]


def test_a_cache_that_was_moved_to_another_disk_is_cleared_there(tmp_path) -> None:
    (elsewhere := tmp_path / "disk").mkdir()
    (tmp_path / FOLDER).symlink_to(elsewhere)
    save(tmp_path, MODELS[0], 7)
    assert saved_prompts.clear(tmp_path)
    assert not [*elsewhere.iterdir()]
