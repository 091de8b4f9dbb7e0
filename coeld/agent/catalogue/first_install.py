"""Installs the models that `model.install` names: once, and on one device of the swarm.

They are installed in their order, so the first chat model becomes the default. A model is done as
soon as any device has it. The store's file `first-install` lists those, one name a line, so that a
model which its owner removes later is not installed again.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from coeld import state_files
from coeld.agent.catalogue.installer import Installation, Installer
from coeld.agent.support.tasks import wait_at_most
from coeld.agent.weights.library import Library
from coeld.errors import CoeldError, ModelError
from coeld.ids import NodeId
from coeld.importing.sources.names import name_after
from coeld.importing.sources.resolve import resolve
from coeld.settings.config import Config
from coeld.store.staging import Staging
from coeld.store.store import Store
from coeld.swarm.events import Event, InstallsChanged
from coeld.swarm.models.installs import is_done, whose_turn
from coeld.wire.demand import MODELS_MAX, Install, InstallState
from coeld.wire.records import DeviceRecord

DONE_FILE: Final = "first-install"
POLL_S: Final = 0.25
MEASURE_S: Final = 2.0
"""A running import is measured this often, which reads the size of each of its files."""
SETTLE_S: Final = 3.0
"""No download starts until the swarm's members have been the same for this long."""
SETTLE_ALONE_S: Final = 10.0
"""A lone device with a join token or neighbours waits this long: others may be booting."""
RETRY_S: Final = 5.0
"""The pause after a failure starts at this, and doubles with each further one."""
RETRY_MAX_S: Final = 600.0

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Task:
    """Tracks one entry of the setting."""

    name: str
    source: str
    state: InstallState = InstallState.WAITING
    staged_bytes: int = 0
    retry_s: float = 0.0
    retry_at_s: float = math.inf


class FirstInstall:
    """Start with `run`. `present` returns the records of the present devices, this one first."""

    def __init__(
        self,
        config: Config,
        library: Library,
        installer: Installer,
        present: Callable[[], Sequence[DeviceRecord]],
        emit: Callable[[Event], None],
    ) -> None:
        self._store, self._installer = Store(library.root), installer
        self._present, self._emit = present, emit
        swarm = config.swarm
        self._expects_others = bool(swarm.token or swarm.token_file or swarm.neighbours)
        named = {name: source for source in config.model.install if (name := _name_of(source))}
        self._tasks = [Task(name, source) for name, source in named.items()][:MODELS_MAX]
        self._members: set[NodeId] = set()
        self._settled_at_s = math.inf
        self._published: tuple[Install, ...] = ()
        self._recorded: set[str] = set()
        self._recording = asyncio.Lock()
        # A model can answer, and be removed, before its installation is seen to end.
        library.before_deletion.append(self._record_done)

    async def run(self) -> None:
        """Return when all models are done. The device's record goes on saying so."""
        done = await asyncio.to_thread(self._done_names)
        for task in self._tasks:
            if task.name in done:
                task.state = InstallState.DONE
            else:
                task.staged_bytes = await self._staged_bytes(task)
        self._publish()
        while any(task.state is not InstallState.DONE for task in self._tasks):
            await asyncio.sleep(POLL_S)
            await self._update()
            if self._is_settled() and (turn := self._my_turn()):
                await self._attempt(turn)

    async def _update(self) -> None:
        for task in self._tasks:
            done = task.name in self._recorded or is_done(task.name, self._present())
            if done and task.state is not InstallState.DONE:
                await self._finish(task)
            elif task.state is InstallState.FAILED and time.monotonic() >= task.retry_at_s:
                task.state = InstallState.WAITING
        self._publish()

    def _is_settled(self) -> bool:
        members = {record.origin for record in self._present()}
        if members != self._members:
            wait_s = SETTLE_ALONE_S if self._expects_others and len(members) == 1 else SETTLE_S
            self._members, self._settled_at_s = members, time.monotonic() + wait_s
        return time.monotonic() >= self._settled_at_s

    def _my_turn(self) -> Task | None:
        """Return the first model that some device can install, if that is this device."""
        records = self._present()
        for task in self._tasks:
            if task.state is not InstallState.DONE and (device := whose_turn(task.name, records)):
                mine = device is records[0] and task.state is not InstallState.FAILED
                return task if mine else None
        return None

    async def _attempt(self, task: Task) -> None:
        before_bytes = await self._staged_bytes(task)
        task.state = InstallState.RUNNING
        self._publish()
        try:
            installation = await self._installer.start_named(task.name, task.source)
            async with self._installer.listening(installation):
                if not await self._follow(task, installation):
                    log.info("%s is left to another device of the swarm", task.name)
                    task.state = InstallState.WAITING
                    return
                removed = installation.cancelled.is_set()  # by /api/delete
            if installation.error and not removed:
                raise installation.error
        except CoeldError as exc:
            self._failed(task, exc, before_bytes, await self._staged_bytes(task))
        else:
            await self._finish(task)

    async def _follow(self, task: Task, installation: Installation) -> bool:
        """Wait for its end. Return False before that if it is no longer this device's turn."""
        measure_at_s = time.monotonic() + MEASURE_S
        while True:
            await wait_at_most(installation.ended, POLL_S)
            if installation.ended.is_set():
                return True
            records = self._present()
            if is_done(task.name, records[1:]) or whose_turn(task.name, records) is not records[0]:
                return False
            if time.monotonic() >= measure_at_s:
                if (staged_bytes := await self._staged_bytes(task)) > 2 * task.staged_bytes:
                    task.staged_bytes = staged_bytes
                    self._publish()
                measure_at_s = time.monotonic() + MEASURE_S

    def _failed(self, task: Task, error: CoeldError, before_bytes: int, after_bytes: int) -> None:
        """An attempt that got further keeps the turn: another device would start from nothing."""
        task.staged_bytes = after_bytes
        if after_bytes > before_bytes:
            task.retry_s = 0.0
            log.warning("installing %s was cut short, and is resumed: %s", task.name, error)
            return
        task.retry_s = min(RETRY_MAX_S, 2 * task.retry_s or RETRY_S)
        task.state, task.retry_at_s = InstallState.FAILED, time.monotonic() + task.retry_s
        log.warning("cannot install %s, trying again in %g s: %s", task.name, task.retry_s, error)

    async def _finish(self, task: Task) -> None:
        log.info("model.install is done with %s", task.name)
        task.state, task.staged_bytes = InstallState.DONE, 0
        self._publish()
        await self._record_done(task.name)
        with contextlib.suppress(CoeldError, OSError):  # `coeld model list` shows what is left
            await self._installer.discard_leftovers(task.name)

    def _done_names(self) -> list[str]:
        return state_files.read_words(self._store.root / DONE_FILE)

    async def _record_done(self, name: str) -> None:
        async with self._recording:
            if name in self._recorded or all(task.name != name for task in self._tasks):
                return
            self._recorded.add(name)
            try:
                await asyncio.to_thread(self._write_done, name)
            except (ModelError, OSError) as exc:
                log.warning("cannot record in the store that %s is done: %s", name, exc)

    def _write_done(self, name: str) -> None:
        self._store.create()
        names = dict.fromkeys([*self._done_names(), name])
        state_files.write(self._store.root / DONE_FILE, "\n".join(names).encode(), mode=0o644)

    async def _staged_bytes(self, task: Task) -> int:
        try:
            return await asyncio.to_thread(Staging(self._store, task.name).staged_bytes)
        except OSError:  # the installation will say what is wrong with the store
            return 0

    def _publish(self) -> None:
        installs = tuple(Install(task.name, task.state, task.staged_bytes) for task in self._tasks)
        if installs != self._published:
            self._published = installs
            self._emit(InstallsChanged(installs))


def _name_of(source: str) -> str:
    """Return what the model will be called, also if its file is only on another device or on a
    disk that is mounted later; "" if it cannot be named."""
    label = source
    with contextlib.suppress(ModelError):
        label = resolve(source).label
    try:
        return name_after(label)
    except ModelError:
        log.error("model.install: %r cannot be the name of a model. Rename the file.", source)
        return ""
