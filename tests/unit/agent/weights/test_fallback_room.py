"""A fallback claims disk space from the spare copies of an open model."""

import asyncio
from types import SimpleNamespace

from msgspec.structs import replace

from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.weights.transfers import Transfers
from coeld.settings.config import Config
from coeld.store.store import Store
from coeld.swarm.storage.disk import Wanted
from lab.models.importing import linked
from tests.harness.engine_options import OPTIONS


def on_a_full_disk(store: Store, model) -> Transfers:
    """This device serves the model's first layer, and other devices serve all layers."""
    lots = model.demand().lots()
    wanted = Wanted({lot for lot in lots if not lot.layer}, (), dict.fromkeys(lots, 1))
    node = NodeWatch(SimpleNamespace(slots=[SimpleNamespace(wanted_on_disk=lambda: wanted)]))
    engine = EngineClient(replace(OPTIONS, store_dir=str(store.root)), lambda _event: None)
    transfers = Transfers(engine, node, Config(), lambda _record: None)
    for sync in transfers.syncs:
        sync.budget.limit_bytes = store.used_bytes()
    asyncio.run(transfers.syncs[0]._index.use(model.demand()))
    return transfers


def test_spare_copies_give_way_and_do_not_return(tmp_path, tiny_store, tiny) -> None:
    transfers = on_a_full_disk(store := linked(tiny_store, tmp_path / "store"), tiny)
    size = 3 * tiny.experts[0][0].bytes
    assert asyncio.run(transfers.claim("fallback", size)) == 0
    assert asyncio.run(transfers.room_bytes()) == size
    assert asyncio.run(transfers.syncs[0].budget.room_bytes(optional=True)) == 0
    assert all(map(store.has, tiny.experts[0]))


def test_nothing_is_deleted_for_a_fallback_that_cannot_fit(tmp_path, tiny_store, tiny) -> None:
    transfers = on_a_full_disk(store := linked(tiny_store, tmp_path / "store"), tiny)
    spare_bytes = sum(ref.bytes for layer in tiny.experts[1:] for ref in layer)
    assert asyncio.run(transfers.claim("fallback", spare_bytes + 5)) == 5
    assert all(map(store.has, tiny.blobs()))
    assert not transfers.claims


def test_one_fallback_does_not_displace_another(tmp_path, tiny_store, tiny) -> None:
    transfers = on_a_full_disk(linked(tiny_store, tmp_path / "store"), tiny)
    assert [asyncio.run(transfers.claim(*each)) for each in [(tiny.name, 0), ("other", 5)]] == [
        0,
        5,
    ]
