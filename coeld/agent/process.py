"""The agent is one asyncio process that feeds events to the node and performs its effects.

Everything that happens (messages, engine, sensors, timers) goes through one inbox to `Node.step`,
and everything the node wants is performed in one place, `_perform`. The order of start and stop is
the order of the lines in `run`: state directory, control bus, local socket, engine; and on SIGTERM
a goodbye to the swarm first, so that others take over while we clean up.
"""

import asyncio
import contextlib
import gc
import logging
import os
import platform
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from typing import Final

import psutil
import uvloop
from msgspec import structs

from coeld import __version__
from coeld.agent.api.monitoring.home_assistant import PUBLISH_S as HOME_S
from coeld.agent.api.monitoring.home_assistant import HomeAssistant
from coeld.agent.api.monitoring.installs import installs
from coeld.agent.api.monitoring.verdict_log import log_verdicts
from coeld.agent.api.server import pausing
from coeld.agent.api.server import sockets as api_sockets
from coeld.agent.api.server.app import HttpApi
from coeld.agent.api.server.keys import Keys
from coeld.agent.assembly import engine_options, node_config, shared_name
from coeld.agent.bus.mqtt import ControlBus
from coeld.agent.engine_client import EngineClient
from coeld.agent.first_install import FirstInstall
from coeld.agent.installer import Installer
from coeld.agent.joining.endpoint import Endpoint, PlainEndpoint
from coeld.agent.joining.membership import Membership
from coeld.agent.models import Models
from coeld.agent.repair.self_repair import SelfRepair
from coeld.agent.request_queue import RequestQueue
from coeld.agent.tasks import aligned_delay_s, report_loop_error
from coeld.agent.time_left import TimeLeft
from coeld.agent.verdict import decide
from coeld.agent.weights.transfers import Transfers
from coeld.host import state_dir
from coeld.host.disk import read_mb_per_s
from coeld.host.heap import use_one_heap
from coeld.host.logs import configure_logging
from coeld.host.notify import notify
from coeld.host.pause import Pause
from coeld.host.places import Places, places
from coeld.host.sensors import Sensors
from coeld.settings.config import Config
from coeld.store.store import Store, free_bytes
from coeld.swarm.events import (
    AssignSlot,
    BeginRequest,
    CallFailed,
    Connect,
    DeleteModel,
    Disconnect,
    Effect,
    EngineStarted,
    EngineStopped,
    Event,
    LoadFailed,
    LoadLots,
    MessageReceived,
    ModelEvent,
    NeighbourLost,
    OpenVersion,
    Publish,
    RefuseRequest,
    Report,
    ResourcesSampled,
    Send,
    SlotEffect,
    Tick,
)
from coeld.swarm.node import Node
from coeld.swarm.node_status import token_time
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.ipc.kernels import KernelTable
from coeld.wire.ipc.options import ENGINE_COMMAND
from coeld.wire.records import DeviceRecord
from coeld.wire.status import AgentStatus, DaemonStatus, EngineStatus, LinkStatus, SoftwareVersions

INBOX_MAX: Final = 4096
"""So many messages may wait for the node. More are dropped, and gossip repeats them."""
SAMPLE_S: Final = 2.0
TIMER_S: Final = 0.001
"""The loop rounds to this. A timer that comes before the deadline would be set again and again."""
READING_SHARE: Final = 0.1
"""After a decision, the MQTT clients get this share of its duration, because they read only one
message in each turn of the event loop."""
HAND_OVER_S: Final = 3.0
"""A stopping device waits so long for others to take over what it serves, and for their requests
with caches here to move to another route."""
ANSWERS_S: Final = 30.0
"""A device that changes to another swarm waits so long, also for its running answers."""
GOODBYE_S: Final = 0.1
"""The goodbye gets so long to leave the sockets before they close."""

log = logging.getLogger(__name__)


class Agent:
    """Owns all parts of one daemon. Call `run` once."""

    def __init__(
        self, config: Config, where: Places, engine_command: tuple[str, ...] = ENGINE_COMMAND
    ) -> None:
        self._config = self._configured = config
        self._where = where
        self._engine_command = engine_command
        self._dropped = 0
        self._stop, self._restart = asyncio.Event(), asyncio.Event()
        """`_stop` ends the daemon; `_restart` restarts its parts with another swarm or identity."""
        self._cloned = False
        """An older device has this device's present identity."""
        self._pause = Pause(where.state_dir)
        self._rng = Random()
        self._sensors = Sensors(
            config.memory.budget_mb,
            config.device.battery_percent,
            where.store_dir,
            hours=config.device.hours,
            kv_cache_mb=config.engine.kv_cache_mb,
        )
        self._name = (config.device.name or socket.gethostname())[:64]

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT. Raises StartError when it cannot start."""
        self._clock = asyncio.get_running_loop().time
        folder = self._where.state_dir
        with state_dir.locked(folder), self._listening() as sockets:
            self._members = Membership(
                folder, self._name, self._config, self._restart.set, self._others, self._retire
            )
            while not self._stop.is_set():
                self._restart.clear()
                gc.collect()  # frees the previous parts: an idle process rarely does that
                await self._run_in_swarm(sockets)

    async def _run_in_swarm(self, sockets: list[socket.socket]) -> None:
        """Build the parts, and run them as long as the swarm and the identity stay the same."""
        _on_signals(self._stop.set)
        self._inbox: asyncio.Queue[Event] = asyncio.Queue()
        self._home = HomeAssistant()
        self._time_left: defaultdict[int, TimeLeft] = defaultdict(TimeLeft)
        self._started_at, self._changed = self._clock(), asyncio.Event()
        """`_changed` is set when the node does something that may change the verdict."""
        folder, key = self._where.state_dir, self._members.key
        self._identity = state_dir.next_identity(folder, key is not None, taken=self._cloned)
        self._cloned = False
        me, incarnation = self._identity.node, self._identity.incarnation
        with contextlib.closing(self._reach_of(key)) as self._reach:
            self._config = config = self._reach.config
            credentials = self._reach.credentials
            self._bus = ControlBus(
                config, me, incarnation, self._deliver, self._rng, credentials, self._give_way
            )
            await self._bus.start()
            node = node_config(self._reach, self._name, self._bus.port)
            self._node = Node(me, incarnation, node, self._rng)
            self._bus.name_of = self._node.perception.name_of
            self._mdns = shared_name(config, self._where, self._node, self._deliver)
            options = engine_options(self._reach, me, self._where)
            self._engine = EngineClient(options, self._deliver, self._engine_command)
            self._weights = Transfers(self._engine, self._node, config, self._reach.peer)
            replica = self._members.replica
            table_route = self._members.replicate(me, self._reach.peer)
            self._models = Models(
                self._engine, self._node, self._weights, config, replica, self._deliver
            )
            self._repair = SelfRepair(self._where, self._models.replication, self._deliver)
            self._queue = RequestQueue(
                self._models,
                self._engine,
                self._node,
                self._weights,
                config.engine.patience_s,
                self._deliver,
                self._restart.is_set,
            )
            keys = Keys(folder / "keys.json", replica, self._members.replicator.share)
            origins = config.api.origins
            local = self._members.routes + pausing.routes(self._pause)
            self._installer = Installer(self._models, str(self._where.socket))
            self._api = HttpApi(
                self._models, self._queue, self._installer, self.status, origins, keys, local
            )
            self._weights.server.app.router.routes.extend((self._api.for_devices, table_route))
            await self._run_parts([each.dup() for each in sockets])

    def _reach_of(self, key: SwarmKey | None) -> Endpoint:
        if key is None:
            return PlainEndpoint(self._configured, self._identity.node)
        from coeld.agent.joining.encrypted import EncryptedEndpoint

        folder, me = self._where.state_dir, self._identity
        return EncryptedEndpoint(
            self._configured, folder, me, self._name, self._members, self._deliver
        )

    async def _run_parts(self, sockets: list[socket.socket]) -> None:
        store, present = Store(self._where.store_dir), self._node.perception.present
        first_install = FirstInstall(self._config, store, self._installer, present, self._deliver)
        parts = {
            "bus": self._bus.run(),
            "engine": self._engine.run(),
            "queue": self._queue.run(),
            "api": api_sockets.serve(self._api.app, sockets),
            "reach": self._reach.run(self._weights.server, self._bus, self._engine),
            "membership": self._members.run(),
            "weights": self._weights.run(),
            "store": self._models.run(),
            "repair": self._repair.run(),
            "installer": self._installer.run(),
            "first-install": first_install.run(),
            "node": self._drive_node(),
            "sensors": self._sample(),
            "verdict": log_verdicts(self.status, self._changed),
        }
        if self._mdns:
            parts["shared-name"] = self._mdns.run()
        if self._config.swarm.brokers:
            parts["home"] = self._update_home_assistant()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(part, name=name) for name, part in parts.items()]
            log.info(
                "coeld %s: device %s listens on %s",
                __version__,
                f"{self._name} ({self._identity.node})",
                self._where.socket,
            )
            if port := self._config.api.tcp_port:
                log.info("chat and status page: http://127.0.0.1:%s/", port)
            notify("READY=1")
            ends = [group.create_task(e.wait(), name="end") for e in (self._stop, self._restart)]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if not self._cloned:  # a clone's goodbye would be taken for the original's
                hand_over = group.create_task(self._hand_over(), name="hand-over")
                _on_signals(self._stop.set, hand_over.cancel)  # a second signal skips it
                await asyncio.wait((hand_over,))
                await self._announce_departure()
            for task in (*tasks, *ends):
                task.cancel()

    def _give_way(self) -> None:
        self._cloned = True
        self._restart.set()

    def _others(self) -> list[DeviceRecord]:
        """Return the records of the other present devices that serve weights."""
        return [record for record in self._node.perception.present()[1:] if record.blob_port]

    @contextlib.contextmanager
    def _listening(self) -> Iterator[list[socket.socket]]:
        """Provide the API's sockets: systemd's, or our own, which are removed afterwards."""
        with contextlib.ExitStack() as until_stopped:
            sockets = api_sockets.inherited_sockets()
            if path := api_sockets.path_of(sockets):
                self._where = replace(self._where, socket=path)
            if not sockets:
                sockets = [until_stopped.enter_context(api_sockets.open_unix(self._where.socket))]
                until_stopped.callback(self._where.socket.unlink, missing_ok=True)
            if port := self._config.api.tcp_port:
                sockets += api_sockets.open_tcp_sockets(port, self._config.api.listen)
            yield sockets

    # The node

    def _deliver(self, event: Event) -> None:
        """Queue an event. Messages of other devices may be dropped, local events never."""
        if isinstance(event, MessageReceived) and self._inbox.qsize() >= INBOX_MAX:
            self._dropped += 1
            return
        if isinstance(event, ModelEvent):  # a request does not wait behind gossip or placement
            for outcome in self._node.admit(event, self._clock()):
                self._queue.decided(outcome)
            event = Tick()
        if isinstance(event, CallFailed | NeighbourLost):
            self._reach.doubt(event.node)
        if isinstance(event, LoadFailed):
            self._repair.load_failed(event.why)
        if isinstance(event, EngineStopped):
            self._weights.forget()
        if isinstance(event, EngineStarted):  # its speed comes before what it makes possible
            self._inbox.put_nowait(self._resources())
            event = self._reach.with_public_address(event)
        self._inbox.put_nowait(event)

    def _resources(self) -> ResourcesSampled:
        engine = self._engine
        sample = self._sensors.sample(engine.speeds, engine.pid, engine.gpu_shared_bytes)
        away = self._pause.is_active or self._stop.is_set() or self._restart.is_set()
        return ResourcesSampled(replace(sample, sparing=sample.sparing or away))

    async def _drive_node(self) -> None:
        """Messages that wait are decided on together. A slow device that decided on each would
        fall behind without bound while a swarm reorganises."""
        while True:
            event = await self._next_event()
            while isinstance(event, MessageReceived) and not self._inbox.empty():
                self._node.receive(event, self._clock())
                event = self._inbox.get_nowait()
            began_s = time.monotonic()
            effects = self._node.step(event, self._clock())
            self._reach.observe(self._node.perception.present())
            for effect in effects:
                await self._perform(effect)
            if (reading_s := READING_SHARE * (time.monotonic() - began_s)) >= TIMER_S:
                await asyncio.sleep(reading_s)

    async def _next_event(self) -> Event:
        """Return the next event, or Tick if the node's deadline comes first."""
        wait_s = self._node.deadline - self._clock()
        if wait_s <= 0:
            await asyncio.sleep(0)
            return Tick() if self._inbox.empty() else self._inbox.get_nowait()
        try:
            async with asyncio.timeout(wait_s + TIMER_S):
                return await self._inbox.get()
        except TimeoutError:
            return Tick()

    async def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Report | Connect | Disconnect | AssignSlot | LoadLots):
            self._changed.set()
        match effect:
            case Publish(message):
                await self._bus.publish(message)
            case Send(to, message):
                await self._bus.send(to, message)
            case Connect(node, host, port):
                self._bus.connect(node, host, port)
            case Disconnect(node):
                self._bus.disconnect(node)
            case BeginRequest() | RefuseRequest():
                self._queue.decided(effect)
            case DeleteModel(name):
                self._models.library.delete(name)
            case Report(text):
                log.info("%s", text)
            case _:
                self._perform_in_slot(effect)

    def _perform_in_slot(self, effect: SlotEffect) -> None:
        client, sync = self._engine.slots[effect.slot], self._weights.syncs[effect.slot]
        match effect:
            case LoadLots(lots, form):
                if client.model:
                    sync.load(client.model, lots, form)
            case OpenVersion(_name, model):
                sync.forget()
                client.open(model)
            case AssignSlot(name):
                log.info("%s %s", "opening" if name else "closing", name or client.name)
                client.assign(name)
                self._weights.assign(client)
            case _:
                client.perform(effect)

    async def _sample(self) -> None:
        measured_for = object()
        while True:
            if not self._sensors.disk_mb_per_s and measured_for is not self._models.shown.model:
                measured_for = self._models.shown.model  # an empty store has nothing to measure
                await asyncio.to_thread(self._measure_disk)
            self._deliver(self._resources())
            notify("WATCHDOG=1")
            await asyncio.sleep(aligned_delay_s(SAMPLE_S))

    def _measure_disk(self) -> None:
        store, sensors = Store(self._where.store_dir), self._sensors
        if self._config.memory.offload:
            with contextlib.suppress(OSError):  # the store's users report the error
                room = store.used_bytes() + free_bytes(store.root)
                sensors.offload_bytes = min(room, self._config.device.disk_mb * 1_000_000 or room)
        sensors.disk_mb_per_s = read_mb_per_s(store.root)

    async def _update_home_assistant(self) -> None:
        """Publish this device's state for Home Assistant on the external brokers."""
        while True:
            for topic, text in self._home.messages(await self.status()).items():
                await self._bus.publish_home_assistant(topic, text)
            await asyncio.sleep(HOME_S)

    async def _retire(self, device: str) -> None:
        """Delete a device from Home Assistant; "" is this one."""
        for topic, text in self._home.removal(device or self._identity.node).items():
            await self._bus.publish_home_assistant(topic, text)

    async def _hand_over(self) -> None:
        """Let others take over what only this device serves, while it still serves it."""
        if self._stop.is_set():
            log.info("stopping when others have taken over; a second signal stops at once")
        self._deliver(self._resources())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HAND_OVER_S if self._stop.is_set() else ANSWERS_S):
                while True:
                    await asyncio.sleep(GOODBYE_S)
                    stats = await self._engine.stats()
                    serving = stats and (stats.guest_kv_bytes or stats.copying)
                    needed = self._node.still_needed() or serving
                    if not needed and (self._stop.is_set() or not (stats and stats.requests)):
                        return

    async def _announce_departure(self) -> None:
        if self._stop.is_set():  # after STOPPING, systemd would end a daemon that only restarts
            notify("STOPPING=1")
        for effect in self._node.leave():
            await self._perform(effect)
        await asyncio.sleep(GOODBYE_S)

    # What the API asks

    async def status(self, model: str = "") -> DaemonStatus:
        """`node`, `engine` and `weights` describe one model: this one, if it is open."""
        shown = self._models.client(model) or self._models.shown
        stats = await self._engine.stats(shown.index)
        status = DaemonStatus(
            versions=SoftwareVersions(coeld=__version__, python=platform.python_version()),
            node=self._node.status(shown.index),
            models=self._models.status(),
            installs=installs(
                self._node.perception.present(),
                self._installer.latest,
                self._models.library.importing,
            ),
            requests=self._queue.status(),
            engine=EngineStatus(
                pid=self._engine.pid,
                model=shown.model.name if shown.model else None,
                trouble=shown.open_error if shown.name else self._models.unavailable_reason,
                failed=bool(shown.name) and shown.failed,
                load_trouble=self._node.slots[shown.index].load_error(self._clock()),
                restarts=self._engine.restarts,
                context_tokens=(shown.serves or ("", 0))[1],
                kernels=self._engine.kernels.table() if self._engine.kernels else KernelTable(),
                backend=shown.backend,
                gpu=shown.gpu,
                links=[LinkStatus(*link) for link in self._engine.links],
                token=token_time(self._node.slots[shown.index], stats.token_us if stats else 0),
                stats=stats,
            ),
            sensors=self._sensors.status(),
            storage=self._repair.status(),
            pause=self._pause.status(),
            weights=self._weights.status(shown.index),
            network=self._members.add_to(self._reach.status()),
            shared_name=self._mdns.status() if self._mdns else None,
            bus=structs.replace(self._bus.status(), inbox_dropped=self._dropped),
            agent=AgentStatus(
                pid=os.getpid(),
                rss_bytes=psutil.Process().memory_info().rss,
                uptime_s=round(self._clock() - self._started_at, 1),
                default_model=self._models.default,
                model_source=self._models.library.source_of(shown.name or self._models.default),
                budget_is_measured=self._config.memory.budget_mb == 0,
                spans=self._config.swarm.spans,
                state_dir=str(self._where.state_dir),
                store_dir=str(self._where.store_dir),
                store_listed=self._models.is_listed,
                store_trouble=self._models.library.errors.get("", ""),
                socket=str(self._where.socket),
            ),
        )
        self._members.hide_former_members(status)
        verdict = self._time_left[shown.index].add_to(decide(status, time.time()), self._clock())
        if self._mdns:  # the verdict log asks for the status whenever it may have changed
            self._mdns.observe(verdict.state, status.network)
        status.verdict = verdict
        return status


def up(config: Config, engine_command: tuple[str, ...] = ENGINE_COMMAND) -> None:
    """Run a device in the foreground until a signal stops it. Raises StartError."""
    use_one_heap()
    configure_logging()
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.get_loop().set_exception_handler(report_loop_error)
            runner.run(Agent(config, places(config), engine_command).run())
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):  # each task group wraps what ended it
            error = error.exceptions[0]
        raise error from None


def _on_signals(*acts: Callable[[], object]) -> None:
    """From now on, call these functions on SIGTERM or SIGINT."""
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, lambda: [act() for act in acts])
