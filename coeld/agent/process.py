"""Starts, restarts and stops the agent, the asyncio process that is a daemon's control plane.

It starts in this order: state directory, local socket, control bus, engine. On SIGTERM it first
hands over and says goodbye to the swarm, so that others take over while it cleans up.
"""

import asyncio
import codecs
import contextlib
import gc
import logging
import signal
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

import uvloop

from coeld import __version__
from coeld.agent.api.bench import Bench
from coeld.agent.api.coordinating import Coordinating
from coeld.agent.api.monitoring import watching
from coeld.agent.api.monitoring.home_assistant import PUBLISH_S as HOME_S
from coeld.agent.api.monitoring.home_assistant import HomeAssistant
from coeld.agent.api.monitoring.verdict_log import log_verdicts
from coeld.agent.api.server import pausing
from coeld.agent.api.server import sockets as api_sockets
from coeld.agent.api.server.app import HttpApi
from coeld.agent.api.server.keys import Keys
from coeld.agent.api.stored_responses import StoredResponses
from coeld.agent.assembly import Parts
from coeld.agent.catalogue.first_install import FirstInstall
from coeld.agent.device import LocalDevice
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.agent.joining.membership import Membership
from coeld.agent.node_driver import NodeDriver
from coeld.agent.prompt_sweeper import PromptSweeper
from coeld.agent.status_report import StatusReporter
from coeld.agent.support.tasks import aligned_delay_s, cancel_and_wait, report_loop_error
from coeld.host import state_dir
from coeld.host.address import network_changes, served_address
from coeld.host.disk_threads import (
    entered,
    flush_state_writes,
    import_in_thread,
    in_state_thread,
    use_more_threads,
)
from coeld.host.heap import use_one_heap
from coeld.host.logs import configure_logging
from coeld.host.notify import notify
from coeld.host.places import Places, places, socket_recorded
from coeld.importing.sources.catalogue import catalogue
from coeld.settings.config import Config
from coeld.store.store import Store
from coeld.swarm.events import ApiMoved, ClockRead
from coeld.swarm.node_status import api_url
from coeld.wire.ipc.options import ENGINE_COMMAND
from coeld.wire.records import DeviceRecord

SAMPLE_S: Final = 2.0
HAND_OVER_S: Final = 3.0
"""A stopping device waits so long for others to take over what it serves, and for their requests
with caches here to move to another route."""
SUCCESSOR_S: Final = 0.5
"""After its last answer for another member, it gives the successor so long to fetch KV pages."""
ANSWERS_S: Final = 30.0
"""A device that changes to another swarm waits so long, also for its running answers."""
GOODBYE_S: Final = 0.1
"""The goodbye gets so long to leave the sockets before they close."""
LATE_IMPORTS: Final = (
    "anyio._backends._asyncio",
    "uvicorn.lifespan.off",
    "uvicorn.protocols.websockets.auto",
)
"""The HTTP server's libraries would import these modules on the event loop, at their first use."""

log = logging.getLogger(__name__)


class Agent:
    """Owns all tasks of one daemon. Call `run` once."""

    def __init__(
        self, config: Config, where: Places, engine_command: tuple[str, ...] = ENGINE_COMMAND
    ) -> None:
        self._device = LocalDevice(config, where)
        self._engine_command = engine_command
        self._cloned = False
        """An older device has this device's present identity."""

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT. Raises StartError when it cannot start."""
        device, folder = self._device, self._device.where.state_dir
        use_more_threads()
        await import_in_thread(*LATE_IMPORTS)
        async with (
            entered(lambda: state_dir.locked(folder)),
            entered(lambda: _listening(device)) as sockets,
        ):
            store, restart = Store(device.where.store_dir), device.restart.set
            callbacks = restart, self._others, self._retire, self._clocks
            members = await in_state_thread(
                Membership, folder, store, device.name, device.config, *callbacks
            )
            try:
                while not device.stop.is_set():
                    device.restart.clear()
                    gc.collect()  # frees the previous parts: an idle process rarely does that
                    await self._run_in_swarm(members, sockets)
            finally:
                await flush_state_writes()  # before another daemon can get the lock

    async def _run_in_swarm(self, members: Membership, sockets: list[socket.socket]) -> None:
        """Build the parts, and run them as long as the swarm and the identity stay the same."""
        _on_signals(self._device.stop.set)
        self._home = HomeAssistant()
        started_at, folder = asyncio.get_running_loop().time(), self._device.where.state_dir
        identity = await in_state_thread(
            lambda: state_dir.next_identity(folder, members.key is not None, taken=self._cloned)
        )
        self._cloned = False
        if members.key:  # cryptography and zeroconf take memory, which others are spared
            await import_in_thread("coeld.agent.joining.encrypted", "coeld.agent.joining.admission")
        with contextlib.closing(Parts(self._device, members, identity)) as parts:
            await parts.build(self._engine_command, self._give_way)
            self._parts = parts
            await self._run_parts(StatusReporter(parts, started_at), sockets)

    async def _run_parts(self, reporter: StatusReporter, sockets: list[socket.socket]) -> None:
        parts, device = self._parts, self._device
        api, driver, sweeper = _http_api(parts, reporter), NodeDriver(parts), PromptSweeper(parts)
        first_install = await asyncio.to_thread(
            FirstInstall,
            parts.config,
            parts.models.library,
            parts.installer,
            lambda: parts.node.view.devices.present,
            parts.deliver,
        )
        jobs = {
            "bus": parts.bus.run(),
            "engine": parts.engine.run(),
            "forwarding": parts.forwarder.run(),
            "api": api_sockets.serve(api.app, [each.dup() for each in sockets]),
            "reach": parts.reach.run(parts.weights.server, parts.bus, parts.engine),
            "links": parts.reach.links.run(parts.engine.idle_s, parts.links_measured),
            "membership": parts.members.run(),
            "weights": parts.weights.run(),
            "store": parts.models.run(),
            "repair": parts.repair.run(),
            "saved-prompts": sweeper.run(),
            "installer": parts.installer.run(),
            "first-install": first_install.run(),
            "node": driver.run(),
            "sensors": _sample(parts),
            "verdict": log_verdicts(reporter.status, driver.changed),
        }
        if parts.config.api.tcp_port:
            jobs["api-address"] = _advertise_api(parts)
        if parts.mdns:
            jobs["shared-name"] = parts.mdns.run()
        if parts.config.swarm.brokers:
            jobs["home"] = self._update_home_assistant(reporter)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(job, name=name) for name, job in jobs.items()]
            log.info(
                "coeld %s: device %s listens on %s",
                __version__,
                f"{device.name} ({parts.identity.node})",
                device.where.socket,
            )
            if port := parts.config.api.tcp_port:
                log.info("chat and status page: http://127.0.0.1:%s/", port)
            notify("READY=1")
            ends = [group.create_task(e.wait(), name="end") for e in (device.stop, device.restart)]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if not self._cloned:  # a clone's goodbye would be taken for the original's
                hand_over = group.create_task(_hand_over(parts), name="hand-over")
                _on_signals(device.stop.set, hand_over.cancel)  # a second signal skips it
                await asyncio.wait((hand_over,))
                await _announce_departure(device, driver)
            await cancel_and_wait([*tasks, *ends])
        await sweeper.finish()

    def _give_way(self) -> None:
        self._cloned = True
        self._device.restart.set()

    def _others(self) -> list[DeviceRecord]:
        """Return the records of the other present devices that serve weights."""
        return [record for record in self._parts.node.view.devices.others if record.blob_port]

    def _clocks(self) -> tuple[int, ...]:
        return self._parts.node.view.clocks_s

    async def _update_home_assistant(self, reporter: StatusReporter) -> None:
        """Publish this device's state for Home Assistant on the external brokers."""
        while True:
            for topic, text in self._home.messages(await reporter.status()).items():
                self._parts.bus.publish_home_assistant(topic, text)
            await asyncio.sleep(HOME_S)

    def _retire(self, device: str) -> None:
        """Delete a device from Home Assistant; "" is this one."""
        for topic, text in self._home.removal(device or self._parts.identity.node).items():
            self._parts.bus.publish_home_assistant(topic, text)


def up(config: Config, engine_command: tuple[str, ...] = ENGINE_COMMAND) -> None:
    """Run a device in the foreground until a signal stops it. Raises StartError."""
    use_one_heap()
    configure_logging()
    catalogue()  # it is read once, and requests look names up in it
    codecs.lookup("idna")  # else the first host name would import it on the event loop
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.get_loop().set_exception_handler(report_loop_error)
            runner.run(Agent(config, places(config), engine_command).run())
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):  # each task group wraps what ended it
            error = error.exceptions[0]
        raise error from None


@contextlib.contextmanager
def _listening(device: LocalDevice) -> Iterator[list[socket.socket]]:
    """Provide the API's sockets: systemd's, or our own, which are removed afterwards."""
    with contextlib.ExitStack() as until_stopped:
        sockets = api_sockets.inherited_sockets()
        if path := api_sockets.path_of(sockets):
            device.where = replace(device.where, socket=path)
        if not sockets:
            sockets = [until_stopped.enter_context(api_sockets.open_unix(device.where.socket))]
            until_stopped.callback(device.where.socket.unlink, missing_ok=True)
        if port := device.config.api.tcp_port:
            sockets += api_sockets.open_tcp_sockets(port, device.config.api.listen)
        until_stopped.enter_context(socket_recorded(device.where))
        yield sockets


def _http_api(parts: Parts, reporter: StatusReporter) -> HttpApi:
    """Build the API, and add its routes for other devices to the server of weights."""
    device, members = parts.device, parts.members
    keys = Keys(members.replica, members.exchange.share)
    watched = watching.routes(parts.node, parts.models, parts.gossip)
    responses = StoredResponses(
        parts.identity.node,
        lambda: map(parts.reach.peer, parts.node.view.devices.others),
        keys,
    )
    parts.weights.server.app.router.routes.append(responses.for_devices)
    bench = Bench(parts.models, parts.queue, parts.node, parts.reach.peer, reporter.facts)
    api = HttpApi(
        parts.models,
        parts.queue,
        parts.installer,
        reporter.status,
        parts.config.api.origins,
        keys,
        parts.accounts,
        responses,
        lambda: map(api_url, parts.node.view.devices.present),
        [*members.routes, *pausing.routes(device.pause), *watched, *bench.routes],
    )
    coordinating = Coordinating(parts.forwarder, parts.engine, parts.node)
    for_devices = parts.table_route, bench.for_devices, *coordinating.routes
    parts.weights.server.app.router.routes.extend(for_devices)
    return api


async def _advertise_api(parts: Parts) -> None:
    """Gossip the API's address, so that clients of other members can fail over to it."""
    api, advertised = parts.config.api, ""
    loopback = "127.0.0.1" if "127.0.0.1" in api.listen else ""
    async with contextlib.aclosing(network_changes()) as changes:
        async for _ in changes:
            if (host := served_address(api.listen) or loopback) != advertised:
                advertised = host
                parts.deliver(ApiMoved(host, api.tcp_port))


async def _sample(parts: Parts) -> None:
    device, measured_for = parts.device, object()
    while True:
        if not device.sensors.disk_mb_per_s and measured_for is not parts.models.shown.model:
            model = parts.models.shown.model  # an empty store has nothing to measure
            measured_for = model if await device.disk_speed.refresh() else measured_for
        await device.disk_space.refresh()
        if device.sensors.resident.is_outdated():
            await device.resident_memory.refresh()
        resources = device.resources(parts.engine)
        parts.deliver(ClockRead(time.time()))  # it goes first, so that one step decides on both
        parts.deliver(resources)
        notify("WATCHDOG=1")
        await asyncio.sleep(aligned_delay_s(SAMPLE_S))


async def _hand_over(parts: Parts) -> None:
    """Let others take over what only this device serves, while it still serves it."""
    device, me = parts.device, parts.identity.node
    now_s, needed_until_s = asyncio.get_running_loop().time, 0.0
    if device.stop.is_set():
        log.info("stopping when others have taken over; a second signal stops at once")
        for slot in parts.engine.slots:
            slot.hand_over()
    parts.deliver(device.resources(parts.engine))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(HAND_OVER_S if device.stop.is_set() else ANSWERS_S):
            while True:
                await asyncio.sleep(GOODBYE_S)
                stats = await parts.engine.stats()
                serving = stats and (stats.guest_kv_bytes or stats.copying)
                if parts.forwarder.ledger.load(me, MemberLoad(), without=me).requests:
                    needed_until_s = now_s() + SUCCESSOR_S
                if parts.node.view.still_needed() or serving or now_s() < needed_until_s:
                    continue
                forwarded = any(request.coordinator for request in parts.queue.status())
                if device.stop.is_set() or not (forwarded or (stats and stats.requests)):
                    return


async def _announce_departure(device: LocalDevice, driver: NodeDriver) -> None:
    if device.stop.is_set():  # after STOPPING, systemd would end a daemon that only restarts
        notify("STOPPING=1")
    driver.leave()
    await asyncio.sleep(GOODBYE_S)


def _on_signals(*acts: Callable[[], object]) -> None:
    """From now on, call these functions on SIGTERM or SIGINT."""
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, lambda: [act() for act in acts])
