"""Requests wait for a version switch at the node's gate: a real node and queue, a fake engine."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coeld.agent.catalogue.models import Models
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.queueing import request_queue
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.agent.shared_state.replica import Replica
from coeld.agent.support.node_watch import NodeWatch
from coeld.errors import NotCovered, Updating
from coeld.settings.config import Config
from coeld.sizing.facts import Resources
from coeld.store.store import Store
from coeld.swarm import events
from coeld.swarm.node import Node, NodeConfig
from coeld.wire.ipc.events import Pong
from coeld.wire.ipc.node import LoadLots
from coeld.wire.requests import Done, GenerationRequest
from coeld.wire.rollout import RolloutProgress
from tests.harness.engine_options import FAKE, HELLO, OPTIONS


class Device:
    """Connects node, queue and engine as the agent does, without a network."""

    def __init__(self, store: Store) -> None:
        self.new = store.manifest("tiny").demand()
        self.inbox: asyncio.Queue[events.Event] = asyncio.Queue()
        emit = self.inbox.put_nowait
        config = NodeConfig(name="me", host="me.local", mqtt_port=1883)
        self.node = Node(OPTIONS.node, 1, config, Random(1))
        self.watch = NodeWatch(self.node.view)
        self.engine = EngineClient(replace(OPTIONS, store_dir=str(store.root)), emit, FAKE)
        self.client = self.engine.slots[0]
        transfers = SimpleNamespace(syncs=[SimpleNamespace(fetching=False, open_error="")])
        parts = self.engine, self.watch, transfers
        self.models = Models(*parts, Config(), Replica(store.root), emit)
        forwarder = Forwarder(
            self.watch, Config().engine, self.engine.health, lambda _: None, lambda _: None
        )
        self.queue = RequestQueue(self.models, *parts, forwarder, 60, emit, lambda: False)
        emit(events.ResourcesSampled(Resources(10**9, 20_000, 5, 4000)))

    async def drive(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout(0.01):
                    event = await self.inbox.get()
            except TimeoutError:
                event = events.Tick()
            view, effects = self.node.step(event, loop.time())
            self.watch.show(view)
            for effect in effects:
                self.perform(effect)

    def perform(self, effect: events.Effect) -> None:
        match effect:
            case events.BeginRequest() | events.RefuseRequest():
                self.queue.decided(effect)
            case events.AssignSlot(name):
                self.client.assign(name)
            case events.OpenVersion(model=model):
                self.client.open(model)
            case LoadLots(lots, form):
                self.client.load(lots, form)
            case _ if isinstance(effect, events.SlotEffect):
                self.client.perform(effect)

    async def begin_switch(self) -> None:
        self.inbox.put_nowait(events.ReleaseFound(self.new, RolloutProgress.READY))
        await self.watch.until(lambda: self.client.refusal)

    async def waiting_request(self) -> "asyncio.Task[list[int]]":
        task = asyncio.create_task(self.versions(HELLO))
        await self.watch.until(lambda: self.node.residency.uses["tiny"].waiting)
        return task

    async def versions(self, *asks: GenerationRequest) -> list[int]:
        """Return the version that gave each answer."""
        answers = self.queue.generate("tiny", asks)
        return [self.client.model.version async for event in answers if isinstance(event, Done)]


@asynccontextmanager
async def running(store: Store) -> AsyncIterator[Device]:
    device = Device(store)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in (device.engine.run(), device.drive())]
        await device.models.refresh()
        assert await device.versions(HELLO) == [1]
        yield device
        for task in tasks:
            task.cancel()


def test_an_admitted_request_keeps_its_version_and_a_later_one_gets_the_new(two_versions) -> None:
    async def main() -> None:
        async with running(two_versions) as device:
            admitted = device.queue.generate("tiny", (HELLO, HELLO))
            async with aclosing(admitted):
                while not isinstance(await anext(admitted), Done):
                    pass
                await device.begin_switch()
                later = await device.waiting_request()
                await anext(admitted)
                assert device.client.model.version == 1
                assert await later == [2], "a reader that stalls in its last answer delays nothing"

    asyncio.run(main())


def test_a_request_is_answered_by_the_old_version_when_that_stays(two_versions) -> None:
    async def main() -> None:
        async with running(two_versions) as device, device.queue.using("tiny"):
            await device.begin_switch()
            later = await device.waiting_request()
            device.inbox.put_nowait(events.ReleaseFound(device.new, RolloutProgress.FAILED))
            assert await later == [1]

    asyncio.run(main())


def test_a_switch_that_takes_too_long_fails_a_request_before_its_stream_begins(
    two_versions, monkeypatch
) -> None:
    monkeypatch.setattr(request_queue, "DRAIN_S", 0.0)

    async def main() -> None:
        async with running(two_versions) as device, device.queue.using("tiny"):
            await device.begin_switch()
            monkeypatch.setattr(request_queue, "QUIET_S", 0.0)
            monkeypatch.setattr(device.queue, "_patience_s", 0.1)
            with pytest.raises(Updating, match="rolled out"):
                await anext(device.queue.generate("tiny", (HELLO,)))

    asyncio.run(main())


def test_a_request_that_is_cancelled_between_its_answers_lets_the_switch_go_on(
    two_versions,
) -> None:
    async def main() -> None:
        async with running(two_versions) as device:
            async with aclosing(device.queue.generate("tiny", (HELLO, HELLO))) as stalled:
                while not isinstance(await anext(stalled), Done):
                    pass
                await device.begin_switch()
                later = await device.waiting_request()
            assert await later == [2]

    asyncio.run(main())


def test_a_load_is_waited_for_as_long_as_the_engine_reads_weights(two_versions) -> None:
    async def main() -> None:
        async with running(two_versions) as device:
            waiter = request_queue._Waiter(0, "tiny")

            def check(minutes: int, read_bytes: int) -> None:
                device.engine._handle(Pong(read_bytes=read_bytes))
                device.queue._check_loading(waiter, device.client, 60.0 * minutes)

            for minutes in range(60):
                check(minutes, read_bytes=minutes)
            with pytest.raises(NotCovered, match="makes no progress"):
                check(62, read_bytes=59)

    asyncio.run(main())
