"""A download that needs room while something else has locked the store."""

import asyncio
from contextlib import ExitStack

import pytest

from coeld.agent.weights import disk_budget
from coeld.agent.weights.blob_index import BlobIndex
from coeld.agent.weights.disk_budget import DiskBudget
from coeld.errors import ModelError
from coeld.swarm.storage.disk import Wanted
from lab.models.importing import linked


def full_budget(store, model, on_attempt) -> DiskBudget:
    """The store is exactly as large as its budget, and other devices serve all experts."""

    def wanted() -> Wanted:
        on_attempt()
        return Wanted(frozenset(), (), dict.fromkeys(model.demand().lots(), 1))

    index = BlobIndex(store)
    asyncio.run(index.use(model.demand()))
    return DiskBudget(store, index, store.used_bytes(), wanted)


def test_a_download_waits_until_another_model_is_saved(tmp_path, tiny_store, tiny) -> None:
    store, attempts = linked(tiny_store, tmp_path / "store"), []
    with ExitStack() as saving:

        def unlock_at_the_second() -> None:
            attempts.append(budget.deleted_bytes)
            if len(attempts) == 2:
                saving.close()

        budget = full_budget(store, tiny, unlock_at_the_second)
        saving.enter_context(store.view().lock())
        asyncio.run(budget.require(1))
    assert attempts == [0, 0]
    assert store.used_bytes() == budget.limit_bytes - budget.deleted_bytes < budget.limit_bytes


def test_a_download_fails_if_the_store_stays_locked(tmp_path, tiny_store, tiny, monkeypatch):
    monkeypatch.setattr(disk_budget, "LOCK_WAIT_S", disk_budget.LOCK_POLL_S)
    store = linked(tiny_store, tmp_path / "store")
    budget = full_budget(store, tiny, lambda: None)
    with store.view().lock(), pytest.raises(ModelError, match="adding or removing a model"):
        asyncio.run(budget.require(1))
    assert store.used_bytes() == budget.limit_bytes
