"""Installs models for the API and for `model.install`, one at a time, in a child process.

An installation ends when its last listener leaves, as in Ollama, unless it was started in the
background. What it had downloaded is kept, so the next one resumes.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from coeld.agent.catalogue.models import Models
from coeld.agent.support.tasks import run_until
from coeld.errors import BadRequest, CoeldError, Overloaded, Unavailable, UnknownModel
from coeld.host.child import read_message, start
from coeld.host.json_lines import LINE_BYTES_MAX, encode_line
from coeld.importing.sources.catalogue import catalogue
from coeld.importing.sources.names import installed_name
from coeld.importing.sources.pacing import FIRST_CONTACT_S, OUTAGE_S
from coeld.store.staging import remove_unfinished, unfinished
from coeld.store.store import NAME_PATTERN, Store
from coeld.wire.ipc.failure import Failure

JOB_COMMAND: Final = (sys.executable, "-m", "coeld.agent.catalogue.job_process")

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Installation:
    """Tracks a running or finished installation."""

    name: str
    source: str
    background: bool
    is_trusted: bool = False
    """The source comes from the configuration, so it may be a path."""
    first_contact_s: float = 0.0
    """It waits this long for a hub that has never answered."""
    stages: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Holds the completed and total bytes of each stage. Import and download overlap."""
    notices: list[str] = field(default_factory=list)
    """Holds what `coeld model add` would print, such as warnings about unused tensors."""
    waiting: str = ""
    """Says why the download waits, while it does."""
    error: CoeldError | None = None
    """After the installation has ended, this is None only if it succeeded."""
    listeners: int = 0
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def status(self) -> dict[str, Any]:
        stages = [
            {"stage": stage, "completed": completed, "total": total}
            for stage, (completed, total) in self.stages.items()
        ]
        running = not self.ended.is_set()
        failed = not running and not self.cancelled.is_set() and self.error is not None
        error = str(self.error) if failed else None
        return {
            "name": self.name,
            "running": running,
            "stages": stages,
            "waiting": (running and self.waiting) or None,
            "error": error,
        }


class Installer:
    """Runs one installation at a time, as long as `run` is running."""

    def __init__(self, models: Models, socket: str) -> None:
        self._models = models
        self._socket = socket
        self.latest: Installation | None = None
        self._started: asyncio.Queue[Installation] = asyncio.Queue()

    async def start(self, source: str, background: bool) -> Installation:
        """Starts an installation, or joins a running one of the same model. Raises CoeldError."""
        name = installed_name(source)
        if not name:
            raise _not_a_source(source)
        wait_s = OUTAGE_S if background else FIRST_CONTACT_S
        return await self._start(Installation(name, source, background, first_contact_s=wait_s))

    async def start_named(self, name: str, source: str) -> Installation:
        """Starts an installation from any source that `coeld model add` takes, including a path. It
        must never be called for an API request. It fails at once if the hub cannot be reached, so
        that a device with a connection gets the turn."""
        return await self._start(Installation(name, source, background=False, is_trusted=True))

    async def _start(self, wanted: Installation) -> Installation:
        name = wanted.name
        if error := self._models.library.errors.get(""):
            raise Unavailable(f"{name} cannot be installed: {error}")
        if self._models.being_removed(name):
            raise Overloaded(f"{name} is still being removed: ask again when its answers are over.")
        if (last := self.latest) and last.cancelled.is_set():
            await last.ended.wait()
        if self.latest is None or self.latest.ended.is_set():
            self.latest = wanted
            self._started.put_nowait(self.latest)
        if self.latest.name != name:
            raise Overloaded(f"{self.latest.name} is being installed: ask again when that is done.")
        self.latest.background |= wanted.background
        return self.latest

    @contextlib.asynccontextmanager
    async def listening(self, installation: Installation) -> AsyncGenerator[None, None]:
        installation.listeners += 1
        try:
            yield
        finally:
            installation.listeners -= 1
            if not (installation.listeners or installation.background):
                installation.cancelled.set()

    async def discard(self, name: str) -> bool:
        """Stops installing a model and deletes its downloads. Returns whether there was anything to
        stop or delete."""
        last = self.latest
        was_running = False
        if last and last.name == name and not last.ended.is_set():
            was_running = True
            last.cancelled.set()
            await last.ended.wait()
        had_leftovers = await self.discard_leftovers(name)
        return had_leftovers or was_running

    async def discard_leftovers(self, name: str) -> bool:
        """Delete a model's unfinished import, and return whether there was one. Raises ModelError
        while an import runs."""
        if (last := self.latest) and last.cancelled.is_set():
            await last.ended.wait()
        store = Store(self._models.library.root)
        exists = name in await asyncio.to_thread(unfinished, store)
        if exists:
            await asyncio.to_thread(remove_unfinished, store, name)
        return exists

    async def run(self) -> None:
        """Runs the started installations until it is cancelled."""
        while True:
            installation = await self._started.get()
            installation.error = CoeldError(f"The installation of {installation.name} was stopped.")
            try:
                await run_until(installation.cancelled.wait(), self._install(installation))
            finally:
                installation.ended.set()

    async def _install(self, installation: Installation) -> None:
        def record_progress(event: dict[str, Any]) -> None:
            if event["ev"] == "notice":
                log.info("%s", event["text"])
                installation.notices.append(event["text"])
            elif event["ev"] == "waiting":
                log.info("%s: %s", installation.name, event["text"] or "the download goes on")
                installation.waiting = event["text"]
            else:
                installation.stages[event["stage"]] = event["completed"], event["total"]

        log.info("installing %s from %s", installation.name, installation.source)
        order: dict[str, Any] = {
            "store": str(self._models.library.root),
            "reserve_bytes": self._models.library.store_view().reserve_bytes,
            "source": installation.source,
            "first_contact_s": installation.first_contact_s,
        }
        order |= {"name": installation.name, "trusted": installation.is_trusted}
        try:
            await run_job({"op": "install", "socket": self._socket, **order}, record_progress)
        except CoeldError as exc:
            log.warning("%s was not installed: %s", installation.name, exc)
            installation.error = exc
        else:
            log.info("%s is installed", installation.name)
            await self._models.rescan()
            installation.error = None


async def run_job(
    order: dict[str, Any], progress: Callable[[dict[str, Any]], None] = lambda _event: None
) -> dict[str, Any]:
    """Runs an order in coeld.agent.catalogue.job_process, and returns its result. Raises
    CoeldError."""
    try:
        child = await start(lambda fd: [*JOB_COMMAND, str(fd)], LINE_BYTES_MAX)
    except OSError as exc:
        raise CoeldError(f"No process can be started for this: {exc.strerror}.") from exc
    try:
        child.writer.write(encode_line(order))
        while (event := await read_message(child.reader)) is not None:
            if event["ev"] == "error":
                raise msgspec.convert(event, Failure).to_error()
            if event["ev"] == "done":
                return event
            progress(event)
    finally:
        await child.stop()
    raise CoeldError("A child process ended early, perhaps for lack of memory: see coeld's log.")


def _not_a_source(source: str) -> CoeldError:
    if NAME_PATTERN.fullmatch(source.lower().replace(":", "-")):
        names = ", ".join(entry.name for entry in catalogue())
        return UnknownModel(
            f"The catalogue has no model {source!r}. It has: {names}. For others, name a "
            "repository on Hugging Face: hf.co/ORG/NAME[:QUANT]."
        )
    return BadRequest(
        "model must be a name from the catalogue or hf.co/ORG/NAME[:QUANT]. Files and other hosts "
        "cannot be named in a request: use `coeld model add` on the device.",
        "model",
    )
