"""The agent's end of the engine: keeps one running, and dispatches its events.

When the engine dies, running answers fail with EngineGone, the node learns that nothing is in
memory any more, and a new engine is started after a pause that doubles while engines keep dying
young. Each of its slots has a client of its own (coeld.agent.engine_link.model_client).
"""

import asyncio
import contextlib
import logging
import math
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, assert_never

import msgspec
import psutil

from coeld.agent.engine_link.embedding_client import EmbeddingClient
from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.support.tasks import aligned_delay_s, wait_at_most
from coeld.errors import EngineGone, EngineHung, FrameError, StartError
from coeld.host.child import Child, read_message, start
from coeld.host.json_lines import LINE_BYTES_MAX, encode_line
from coeld.host.memfd import memfd_create
from coeld.host.sensors import UNKNOWN, Speeds
from coeld.ids import NodeId
from coeld.store.store import Store
from coeld.swarm.events import EngineStarted, EngineStopped, Event
from coeld.swarm.health.watchdog import CHECK_S, Watchdog
from coeld.wire.deaths import LOG_BYTES, Death, unpack_work
from coeld.wire.demand import SLOTS_MAX
from coeld.wire.health import DISK_STALL_S, Condition, Finding, HealthTable, RelapseCause
from coeld.wire.ipc import events
from coeld.wire.ipc.commands import (
    EngineCommand,
    Generate,
    GetStats,
    Ping,
    SetPaths,
    TokenizePrompt,
    TokenizeText,
)
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.ipc.link import parse_event
from coeld.wire.ipc.node import (
    CallFailed,
    HealthChanged,
    KvMemoryChanged,
    LinkTimed,
    SelfTestEnded,
    SetHealth,
)
from coeld.wire.ipc.options import ENGINE_COMMAND, EngineOptions
from coeld.wire.ipc.stats import EngineStats
from coeld.wire.records import MeasuredLink
from coeld.wire.routes import ChosenPath

START_IDLE_S: Final = DISK_STALL_S
"""A starting engine hangs if it gets no processor time for this long. On a busy machine or a slow
card, the whole start may take much longer."""
START_CPU_S_MAX: Final = 300.0
"""It also hangs if it has used this much processor time, which is many times what it needs."""
RESTART_S: Final = (0.2, 10.0)
"""The pause before a restart doubles from the first value up to the second."""
YOUNG_S: Final = 30.0
"""An engine that dies younger than this doubles the pause."""
STATS_S: Final = 0.5
PING_S: Final = CHECK_S
"""This often, the engine is pinged and the store is checked for models to open."""
TRACEBACK_S: Final = 0.2
"""A hung engine gets this long to log where its threads are."""
KILLED: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""These exit statuses show that an engine did not end by itself."""
CRASH_SIGNALS: Final = (
    signal.SIGSEGV,
    signal.SIGABRT,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGTRAP,
)
"""An engine causes these itself. SIGBUS is not among them: it shows that a disk has failed."""
EXIT_S: Final = 1.0
"""The exit status follows the end of an engine's socket within this time, unless a disk stalls."""

log = logging.getLogger(__name__)


class EngineClient:
    """Start with `run`; everything else may be called at any time."""

    def __init__(
        self,
        options: EngineOptions,
        emit: Callable[[Event], None],
        command: tuple[str, ...] = ENGINE_COMMAND,
    ) -> None:
        self._options, self._command = options, command
        self.store = Store(Path(options.store_dir), options.disk_reserve_bytes)
        self.slots = [
            ModelClient(index, self.store, self._send, emit) for index in range(SLOTS_MAX)
        ]
        self.embeddings = EmbeddingClient(self._send)
        self._emit = emit
        self._process: Child | None = None
        self._address: tuple[str, int] | None = None
        self._stats: dict[int | None, EngineStats] = {}
        """Holds the last reply for each slot, and under None the last of all."""
        self._stats_queries: deque[tuple[int | None, asyncio.Event]] = deque()
        """The engine replies to these in order."""
        self.kernels: Kernels | None = None
        """This is None until an engine has got ready."""
        self._pong = events.Pong()
        self._pauses_s = 0
        """Counts the checks that have found the engine in a pause that it had announced."""
        self._was_killed = False
        self.restarts = 0
        self.on_peer_silent: Callable[[NodeId], None] = lambda _node: None
        """This is called when another device does not answer the engine."""
        self.on_recall: Callable[[events.ShareRecall], None] = lambda _event: None
        self.health = HealthTable(options.node, options.call_deadline_ms / 1000, time.monotonic)
        self.health.on_change = self._noted
        self._watchdog = Watchdog(self.health)
        self._signs_of_life = 0
        self._paths: Mapping[NodeId, ChosenPath | None] = {}
        self._bandwidths: Mapping[NodeId, int] = {}

    @property
    def speeds(self) -> Speeds:
        """Return the speeds of the kernels that the open models use."""
        if self.kernels is None:
            return UNKNOWN
        models = [slot.model for slot in self.slots if slot.model]
        routed = any(model.used < model.experts for model in models)
        formats = {model.expert_format for model in models}
        kernels = self.kernels
        speeds = kernels.speeds(routed, formats.pop() if len(formats) == 1 else "")
        offers = (slot.gpu.offer(*speeds) for slot in self.slots if slot.gpu.state == "active")
        gpu, pong = next(offers, None), self._pong
        calibrated = Speeds(*speeds, kernels.cut_us, kernels.clock_mhz, hardware=kernels.hardware)
        return calibrated._replace(gpu=gpu, threads=pong.threads, work_factor=pong.work_factor)

    @property
    def worker_bytes(self) -> int:
        """Count the memory of the engine's workers, with a GPU's weights in the CPU's memory."""
        gpus = (slot.gpu for slot in self.slots if not slot.gpu.dedicated_bytes)
        others_bytes = self._pong.worker_bytes if self.pid else 0
        return sum(gpu.resident_bytes for gpu in gpus) + others_bytes

    @property
    def pid(self) -> int | None:
        return self._process.process.pid if self._process else None

    @property
    def load_progress(self) -> tuple[int, int]:
        """Return a value that changes as long as the engine reads weights or prepares a model."""
        return self._pong.read_bytes, self._pauses_s

    async def stats(self, slot: int | None = None) -> EngineStats | None:
        """Return the engine's stats with details of that slot, or the last ones if it is late."""
        if self._process:
            answered = asyncio.Event()
            self._stats_queries.append((slot, answered))
            self._send(GetStats(slot))
            await wait_at_most(answered, STATS_S)
        return self._stats.get(slot)

    def probe(self) -> int:
        """Ping the engine, and return a number that grows as long as it sends events or is in a
        pause that it has announced."""
        if self._watchdog.is_paused and self.health.me not in self.health.having(Condition.HUNG):
            self._signs_of_life += 1
        else:
            self._send(Ping())
        return self._signs_of_life

    async def idle_s(self) -> float:
        """Return the time since the last forward pass, for any device, or 0 during one."""
        stats = await self.stats() if any(slot.model for slot in self.slots) else None
        return math.inf if stats is None or stats.idle_s is None else stats.idle_s

    def set_health(self, change: SetHealth) -> None:
        """Take a change that the node has made to its health table."""
        self.health.merge(change.finding)
        self._send(change)

    def use_paths(self, paths: Mapping[NodeId, ChosenPath | None]) -> None:
        """Have this engine, and later ones, connect to other devices on these paths."""
        self._paths = paths
        self._send(SetPaths(dict(paths), self._bandwidths))

    def use_links(self, links: tuple[MeasuredLink, ...]) -> None:
        """Tell this engine, and later ones, the bandwidth of each link."""
        before, self._bandwidths = self._bandwidths, {each.node: each.mb_per_s for each in links}
        if self._bandwidths != before:
            self.use_paths(self._paths)

    def _send(self, command: EngineCommand) -> None:
        """A dead engine loses it; one that does not read is killed by the watchdog."""
        if self._process and not self._process.writer.is_closing():
            self._process.writer.writelines(encode_command(command))

    # Life

    async def run(self) -> None:
        """Keep an engine running until cancelled; then stop it.

        Raises StartError when the very first one cannot start.
        """
        loop = asyncio.get_running_loop()
        pause_s = RESTART_S[0]
        while True:
            born = loop.time()
            with os.fdopen(memfd_create("work-log"), "r+b", buffering=0) as work_log:
                work_log.truncate(LOG_BYTES)
                await self._live(work_log.fileno(), first=self.restarts == 0)
            if loop.time() - born > YOUNG_S:
                pause_s = RESTART_S[0]
            self.restarts += 1
            log.info("starting a new engine in %.1f s", pause_s)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RESTART_S[1])

    async def _live(self, work_log_fd: int, first: bool) -> None:
        """Run one engine from its start to its end."""
        options = msgspec.structs.replace(self._options, work_log_fd=work_log_fd)
        process = await start(
            lambda fd: [*self._command, *options.arguments(fd)], LINE_BYTES_MAX, work_log_fd
        )
        self._was_killed = False
        try:
            if not await self._expect_ready(process):
                return
            self._process = process
            if self._paths or self._bandwidths:
                self.use_paths(self._paths)
            for finding in self.health.current():
                self._send(SetHealth(finding))
            async with asyncio.TaskGroup() as group:
                watch = group.create_task(self._watch(process), name="engine-watch")
                while (event := await receive_event(process)) is not None:
                    self._handle(event)
                watch.cancel()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(EXIT_S):
                    await process.process.wait()
        except* FrameError as group:
            log.error("the engine sent a malformed event: %s", group.exceptions[0])
        except* StartError:
            if first:
                raise
            log.exception("the engine cannot start")
        finally:
            self._process = None
            self._stats_queries.clear()
            work = unpack_work(os.pread(work_log_fd, LOG_BYTES, 0))
            self._gone(work, process.process.returncode)
            _log_exit(await process.stop(), self._was_killed)

    async def _watch(self, process: Child) -> None:
        """Open models as soon as they are here. Kill an engine that hangs: all else then goes as
        if it had crashed."""
        assert self._address is not None
        for slot in self.slots:
            slot.engine_started(self._address)
        self.embeddings.engine_runs = True
        if not self.slots[0].open_if_there():  # the node needs the address even without a model
            self._emit(EngineStarted(None, *self._address))
        while self._check():
            for slot in self.slots:
                slot.open_if_there()
            await asyncio.sleep(aligned_delay_s(PING_S))
        with contextlib.suppress(ProcessLookupError):
            process.process.send_signal(signal.SIGUSR1)
        await asyncio.sleep(TRACEBACK_S)
        process.kill()

    def _check(self) -> bool:
        """Judge the engine by its last pong, and ping it. Return False if it is to be killed."""
        self._pauses_s += self._watchdog.is_paused
        if why := self._watchdog.check():
            log.error("coeld kills its engine, because %s. `dmesg` shows if a disk fails.", why)
        self._was_killed = bool(why)
        self._send(Ping())
        return not why

    def _gone(self, work: Death, status: int | None) -> None:
        """Fail all requests and notify the node. `status` is None if the process has not ended."""
        text = (
            "the engine process died while it answered; a new one is being started. Ask again in a "
            "few seconds."
        )
        if _is_stopping():
            text = "this device was told to stop while it answered. Ask another one."
        error = EngineGone(text)
        error.nodes = None if _is_stopping() else (self.health.me,)
        for slot in self.slots:
            slot.engine_gone(error)
        self.embeddings.engine_gone(error)
        self._watchdog = Watchdog(self.health)
        for node in self.health.having(Condition.LATE):  # only that engine could have ended these
            self.health.clear(node, Condition.LATE)
        self.health.clear(self.health.me, Condition.HUNG, Condition.PAUSED)
        was_started, self._address = self._address, None
        if was_started:
            cause = RelapseCause.HUNG if self._was_killed else RelapseCause.DIED
            self._emit(EngineStopped(None if _is_stopping() else cause, work, _has_crashed(status)))

    async def _expect_ready(self, process: Child) -> bool:
        """Return False if the engine was killed from outside, so that another one may start.

        Raises StartError when it cannot start.
        """
        event = await _first_event(process)
        if event is None:
            if await process.stop() in KILLED:
                return False
            raise StartError("the engine ended while starting. Its messages, above, say why.")
        if not isinstance(event, events.EngineReady):
            raise StartError(event.message if isinstance(event, events.StartFailed) else str(event))
        self._address = event.data_host, event.data_port
        self._set_kernels(event.kernels)
        return True

    def _set_kernels(self, kernels: Kernels) -> None:
        if kernels.warning and (self.kernels is None or kernels.warning != self.kernels.warning):
            log.warning("%s", kernels.warning)
        self.kernels = kernels

    def _noted(self, finding: Finding) -> None:
        """Act on a change that the agent has made to the health table."""
        self._send(SetHealth(finding))
        self._emit(HealthChanged(finding))
        if (finding.node, finding.condition) == (self.health.me, Condition.HUNG) and finding.why:
            log.warning("the engine makes no progress, so other members take over its answers")
            text = "the engine makes no progress. Ask again, and see `coeld status`."
            for requests in self.embeddings.requests, *(slot.requests for slot in self.slots):
                requests.cancel_movable(EngineHung(text))

    def _handle(self, event: events.EngineEvent) -> None:
        """Raises FrameError."""
        self._signs_of_life += 1
        match event:
            case events.RequestOutput():
                self.embeddings.requests.deliver(event)
                for slot in self.slots:
                    slot.requests.deliver(event)
            case events.Pong():
                self._pong = event
                self._watchdog.pong(event.steps)
            case events.Pausing(begins):
                self._watchdog.pause(begins)
            case EngineStats() if self._stats_queries:
                index, answered = self._stats_queries.popleft()
                self._stats[index] = self._stats[None] = event
                answered.set()
            case EngineStats():
                raise FrameError("stats came that nobody has asked for")
            case SelfTestEnded() | KvMemoryChanged() | CallFailed() | LinkTimed():
                self._emit(event)
            case events.KernelsMeasured(kernels):
                self._set_kernels(kernels)
            case events.PeerSilent(node):
                self.on_peer_silent(node)
            case HealthChanged(finding):
                self.health.merge(finding)
                self._emit(event)
            case events.ShareRecall():
                self.on_recall(event)
            case events.EngineReady() | events.StartFailed():
                raise FrameError(f"{type(event).__name__} came from an engine that was running")
            case _ if isinstance(event, events.SlotNews):
                self.slots[event.slot].handle(event)
            case _:
                assert_never(event)


async def _first_event(process: Child) -> events.EngineEvent | None:
    """Wait for as long as a starting engine makes progress. Raises StartError, FrameError."""
    cpu_s = 0.0
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_IDLE_S):  # wait_for can swallow a cancellation
                return await receive_event(process)
        try:
            times = psutil.Process(process.process.pid).cpu_times()
        except psutil.NoSuchProcess:
            return None
        before_s, cpu_s = cpu_s, times.user + times.system
        if not before_s < cpu_s < START_CPU_S_MAX:
            raise StartError(
                f"the engine hangs while starting, after {cpu_s:.0f} s of processor time. Its "
                "messages, above, may say why; `dmesg` shows whether the disk is failing."
            )
        log.info("the engine is still starting: this machine is busy or its disk is slow")


def _is_stopping() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _has_crashed(status: int | None) -> bool:
    return status is not None and (status > 0 or -status in CRASH_SIGNALS)


def _log_exit(status: int, was_killed: bool) -> None:
    """Log why the engine has ended, unless that is part of a normal stop or is logged already."""
    if was_killed:
        return
    how = (
        f"signal {-status} ({signal.strsignal(-status)})" if status < 0 else f"exit status {status}"
    )
    if not _is_stopping():
        hint = "; `dmesg` shows whether memory ran out" if status == -signal.SIGKILL else ""
        log.warning("the engine ended unexpectedly with %s%s", how, hint)
    elif status not in (0, -signal.SIGTERM):  # systemd may signal all processes of a service
        log.info("the engine did not stop by itself, and ended with %s", how)


async def receive_event(process: Child) -> events.EngineEvent | None:
    """Return the next event, or None when the engine has gone. Raises FrameError."""
    message = await read_message(process.reader)
    return None if message is None else parse_event(message)


def encode_command(command: EngineCommand) -> list[bytes]:
    """Return the command's line, followed by its image files."""
    if isinstance(command, TokenizeText) and isinstance(command.text, msgspec.Raw):
        return [msgspec.json.encode(command), b"\n"]
    message = msgspec.to_builtins(command, builtin_types=(bytes,))
    if not isinstance(command, Generate | TokenizePrompt):
        return [encode_line(message)]
    images = command.ask.images
    message["ask"]["images"] = {mark: len(data) for mark, data in images.items()}
    return [encode_line(message), *images.values()]
