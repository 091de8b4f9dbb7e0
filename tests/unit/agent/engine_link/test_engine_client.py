"""The client reports a model that cannot be opened, and replaces an engine that hangs."""

import asyncio
import os
import resource
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from coeld.agent.engine_link import engine_client
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.errors import EngineGone, NoModel
from coeld.sizing.lot_sets import LotForm
from coeld.store.store import Store
from coeld.swarm.events import EngineStarted, EngineStopped, Event
from coeld.wire.health import DISK_STALL_S, RelapseCause
from coeld.wire.ipc.events import Pausing, Pong
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.node import LotsLoaded, OpenFailed
from coeld.wire.ipc.options import ENGINE_COMMAND
from coeld.wire.requests import GenerationRequest, TextDelta
from lab.waiting import until_async
from tests.harness.engine import calibration
from tests.harness.engine_options import FAKE, HELLO, OPTIONS

LONG = GenerationRequest(prompt="the", max_tokens=200, temperature=0)


class Linked:
    """A link with a fake engine, and what it told the node."""

    def __init__(self, store: Store, command: tuple[str, ...] = FAKE, **options: Any) -> None:
        self.events: list[Event] = []
        settings = replace(OPTIONS, store_dir=str(store.root), **options)
        self.engine = EngineClient(settings, self.events.append, command)
        self.link = self.engine.slots[0]
        self.link.assign("tiny")

    @property
    def opened(self) -> list[int]:
        return [e.demand.version for e in self.events if isinstance(e, EngineStarted) and e.demand]

    async def ask(self) -> tuple[int, str]:
        """The version that answers, and what."""
        version, text = 0, ""
        async for said in self.link.generate(HELLO):
            version = version or self.link.model.version
            text += said.text if isinstance(said, TextDelta) else ""
        return version, text


@asynccontextmanager
async def started(
    store: Store, command: tuple[str, ...] = FAKE, **options: Any
) -> AsyncIterator[Linked]:
    """With the oldest version open."""
    made = Linked(store, command, **options)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(made.engine.run())
        await until_async(lambda: made.opened == [1])
        yield made
        running.cancel()


def test_a_request_for_a_version_that_cannot_be_opened_learns_why(
    two_versions, monkeypatch
) -> None:
    async def main() -> None:
        async with started(two_versions) as swarm:
            monkeypatch.setattr(swarm.link, "_send", lambda message: None)  # this test answers
            swarm.link.open(two_versions.manifest("tiny").hash)
            assert swarm.link.serves == ("tiny", OPTIONS.context_tokens)
            swarm.engine._handle(OpenFailed("tiny", Failure("BadChecksum", "a damaged blob")))
            with pytest.raises(NoModel, match="a damaged blob"):
                await swarm.ask()
            assert swarm.link.serves is None

    asyncio.run(main())


def test_a_models_stats_are_never_the_reply_to_another_query(tiny_store) -> None:
    async def main() -> None:
        async with started(tiny_store) as swarm:
            while not await swarm.engine.stats(0):
                continue
            async with asyncio.TaskGroup() as group:
                asked = [group.create_task(swarm.engine.stats(slot)) for slot in (None, 0, None)]
            assert asked[1].result().steps == "fake"
            await swarm.ask()  # all replies have come
            os.kill(swarm.engine.pid, signal.SIGSTOP)
            late = await swarm.engine.stats(0)
            os.kill(swarm.engine.pid, signal.SIGCONT)
            assert late.steps == "fake"

    asyncio.run(main())


def test_only_a_signal_that_an_engine_causes_itself_is_a_crash(tiny_store, monkeypatch) -> None:
    monkeypatch.setattr(engine_client, "RESTART_S", (0.0, 0.0))
    has_crashed = {signal.SIGKILL: False, signal.SIGBUS: False, signal.SIGSEGV: True}

    async def main() -> None:
        async with started(tiny_store) as swarm:
            for number in has_crashed:
                resource.prlimit(swarm.engine.pid, resource.RLIMIT_CORE, (0, 0))
                os.kill(swarm.engine.pid, number)
                await until_async(lambda before=[*swarm.opened]: swarm.opened != before)
            stops = [each for each in swarm.events if isinstance(each, EngineStopped)]
            assert [each.has_crashed for each in stops] == [*has_crashed.values()]

    asyncio.run(main())


def test_a_real_engine_that_hangs_in_an_answer_is_replaced(tiny_store, monkeypatch, caplog) -> None:
    async def main() -> None:
        options = {"context_tokens": 256, "calibration": str(calibration())}
        async with started(tiny_store, ENGINE_COMMAND, **options) as swarm:
            link = swarm.link
            link.load(link.model.lots(), LotForm.RESIDENT)
            await until_async(lambda: any(isinstance(e, LotsLoaded) for e in swarm.events))
            hung = swarm.engine.pid

            async def stop_it() -> None:
                async for _event in link.generate(LONG):
                    os.kill(hung, signal.SIGSTOP)
                    monkeypatch.setattr(engine_client, "PING_S", 0.02)

            with pytest.raises(EngineGone):
                await stop_it()
            monkeypatch.undo()
            await until_async(lambda: swarm.opened == [1, 1])
            assert EngineStopped(RelapseCause.HUNG) in swarm.events
            assert swarm.engine.pid != hung
            assert swarm.engine.restarts == 1

    asyncio.run(main())
    assert "coeld kills its engine, because it has answered no ping" in caplog.text
    assert "memory ran out" not in caplog.text


@pytest.mark.timing
def test_an_engine_that_has_said_that_it_pauses_is_not_taken_for_hung(
    tiny_store, monkeypatch
) -> None:
    monkeypatch.setattr(engine_client, "PING_S", 0.01)

    async def main() -> None:
        async with started(tiny_store) as swarm:
            swarm.engine._handle(Pausing(begins=True))
            swarm.engine._handle(Pong())  # to a ping of before
            os.kill(swarm.engine.pid, signal.SIGSTOP)
            await until_async(lambda: swarm.engine.load_progress[1] >= 2 * DISK_STALL_S)
            os.kill(swarm.engine.pid, signal.SIGCONT)
            assert (await swarm.ask())[0] == 1
            assert swarm.engine.restarts == 0

    asyncio.run(main())


@pytest.mark.timing
def test_while_the_agent_itself_is_late_no_engine_is_taken_for_hung(
    tiny_store, monkeypatch
) -> None:
    monkeypatch.setattr(engine_client, "PING_S", 0.02)

    async def main() -> None:
        async with started(tiny_store) as swarm:
            os.kill(swarm.engine.pid, signal.SIGSTOP)
            await asyncio.sleep(0.25)
            time.sleep(2.0)  # noqa: ASYNC251 - 100 pings, had this process not stood still
            os.kill(swarm.engine.pid, signal.SIGCONT)
            assert (await swarm.ask())[0] == 1
            assert swarm.engine.restarts == 0

    asyncio.run(main())
