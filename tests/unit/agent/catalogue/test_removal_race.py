"""A model can answer, and be removed, before `model.install` has seen its installation end."""

import asyncio
from pathlib import Path

from msgspec import convert

from coeld.agent.catalogue.first_install import FirstInstall
from coeld.agent.shared_state.replica import Replica
from coeld.agent.support.tasks import run_until
from coeld.agent.weights.library import Library
from coeld.settings.config import Config
from coeld.store.store import Store
from coeld.wire.demand import InstallState
from lab.models.importing import import_file
from lab.waiting import until_async


def test_it_is_done_after_a_power_cut_that_follows_the_removal(tiny_gguf: Path, tmp_path: Path):
    import_file(store := Store(tmp_path / "store"), tiny_gguf, "tiny")
    config, events = convert({"model": {"install": [str(tiny_gguf)]}}, Config), []

    def boot() -> tuple[Library, FirstInstall]:
        library = Library(store, Replica(tmp_path), "", lambda _: None)
        return library, FirstInstall(config, library, None, list, events.append)

    async def remove_and_restart() -> None:
        library, _ = boot()
        library.delete("tiny")
        await run_until(until_async(lambda: not store.names()), library.run(library.scan))
        await run_until(until_async(lambda: events), boot()[1].run())

    asyncio.run(remove_and_restart())
    assert events[0].installs[0].state is InstallState.DONE
