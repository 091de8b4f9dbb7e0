"""A device fetches its copy of an embedding model only if that fits its disk."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from coeld.agent.repair.replication import Replication
from coeld.agent.shared_state.replica import Replica
from coeld.agent.weights.library import Library
from coeld.errors import CoeldError, DiskFull, FetchFailed
from coeld.store.store import Store
from coeld.wire.demand import Installed, Release

ENCODER = Installed("encoder", Release(1, "e" * 64), dimensions=8, disk_bytes=1000)


@pytest.mark.parametrize(("room_bytes", "outcome"), [(999, DiskFull), (1000, FetchFailed)])
def test_the_room_is_checked_before_a_holder_is_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room_bytes: int, outcome: type[CoeldError]
) -> None:
    async def room() -> int:
        return room_bytes

    async def fetch_manifest(*_: object) -> None:
        raise FetchFailed("the holder was asked")

    monkeypatch.setattr("coeld.agent.repair.replication.fetch_manifest", fetch_manifest)
    library = Library(Store(tmp_path), Replica(tmp_path), "", lambda _event: None)
    transfers = SimpleNamespace(holders=lambda _: ["holder"], room_bytes=room, disk_settings="")
    with pytest.raises(outcome):
        asyncio.run(Replication(library, None, transfers, [])._step(ENCODER))
