"""The agent's end of the engine: keeps one running, opens the model, carries requests and answers.

When the engine dies, running answers fail with EngineGone, the node learns that nothing is in
memory any more, and a new engine is started after a pause that doubles while engines keep dying
young. While the model goes over to its next version no request begins: those that come wait as long
as they would wait for experts, and are then answered by the version that is there.
"""

import asyncio
import logging
import math
import signal
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from coeld.agent.engine_requests import Answers as Answers
from coeld.agent.engine_requests import EngineRequests
from coeld.common.errors import (
    EngineGone,
    FrameError,
    ModelError,
    NoModel,
    StartError,
    Starting,
    Updating,
)
from coeld.common.facts import ModelDemand
from coeld.common.host.child import Child, start
from coeld.common.host.sensors import UNKNOWN, Speeds
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.records import MeasuredLink
from coeld.common.routes import RouteTable
from coeld.common.store.store import Store
from coeld.engine import protocol
from coeld.engine.bench.kernel_speeds import Kernels
from coeld.engine.protocol import ENGINE_COMMAND, LINE_BYTES_MAX, EngineOptions
from coeld.swarm.events import (
    CallFailed,
    Drained,
    EngineStarted,
    EngineStopped,
    Event,
    LinksMeasured,
    LoadFailed,
    LotsDropped,
    LotsLoaded,
    Used,
)

DRAIN_S: Final = 60.0
"""How long answers of the version before may take to end
(coeld.common.facts.NodeConfig.drain_ms)."""
LOOK_S: Final = 0.05
"""From one look whether requests may begin to the next."""
READY_S: Final = 60.0
"""From start to "ready"; includes imports and the measurement of the kernels."""
REOPEN_S: Final = 5.0
"""From asking the engine to open a model to asking again, if it has not."""
RESTART_S: Final = (0.2, 10.0)
"""First and longest pause before a restart."""
YOUNG_S: Final = 30.0
"""An engine that dies younger than this doubles the pause."""
STATS_S: Final = 0.5
PING_S: Final = 1.0
"""Also from one look for a model to the next, while there is none."""
UNANSWERED_MAX: Final = 5
"""Pings in a row: its main thread may pause for half a second under load. Counted, not timed: while
the agent itself is stopped or late, none is sent."""
KILLED: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""Exit statuses of an engine that did not end by itself."""

TOLD: Final[dict[str, type[LotsLoaded | LotsDropped | LoadFailed | CallFailed | Used]]] = {
    "loaded": LotsLoaded,
    "dropped": LotsDropped,
    "load_failed": LoadFailed,
    "call_failed": CallFailed,
    "use": Used,
}
"""What the engine says that is for the node, field by field."""

log = logging.getLogger(__name__)


class EngineClient(EngineRequests):
    """Start with `run`; everything else may be called at any time."""

    def __init__(
        self,
        options: EngineOptions,
        model_name: str,
        emit: Callable[[Event], None],
        command: tuple[str, ...] = ENGINE_COMMAND,
    ) -> None:
        super().__init__()
        self._options, self._command = options, command
        self.store = Store(options.store_dir)
        self._wanted = model_name
        self._emit = emit
        self._process: Child | None = None
        self._address: tuple[str, int] | None = None
        self._stats: dict[str, Any] = {}
        self._stats_changed = asyncio.Event()
        self._try_open_at = 0.0
        self._chosen: ModelHash | None = None
        """The version to open; None: the oldest, which the swarm had open last."""
        self._refusal = ""
        """Why this device begins no requests; empty: it does."""
        self._why: NoModel = Starting("the engine is starting")
        """There is no open model, and what to do."""
        self._complaint = ""
        """Why the model could not be opened, as last logged."""
        self.kernels: Kernels | None = None
        """How fast it computes, measured by the first engine; None: none got ready yet."""
        self.model: ModelDemand | None = None
        """What is open; None while nothing is."""
        self.serves: tuple[str, int] | None = None
        """Name and context length of the model that requests are for: the open one, or the one
        whose next version is being opened."""
        self._unanswered = 0
        """Pings since the engine last answered one."""
        self._pauses_until_s = 0.0
        """It has said that it may answer none until then."""
        self.restarts = 0
        self.links: tuple[MeasuredLink, ...] = ()
        """As the engine last found them."""

    @property
    def speeds(self) -> Speeds:
        """Of the open model's kernels."""
        if self.kernels is None:
            return UNKNOWN
        routed = self.model is not None and self.model.top_k > 0
        kernels = self.kernels
        return Speeds(*kernels.speeds(routed), kernels.cut_us, kernels.clock_mhz)

    @property
    def pid(self) -> int | None:
        return self._process.process.pid if self._process else None

    @property
    def trouble(self) -> str:
        """Why there is no open model, and what to do; empty: there is one."""
        return "" if self.model else str(self._why)

    def not_ready(self) -> NoModel:
        """The error for whoever asks while no model is open."""
        if self._process and self.model is None:
            self._open_if_there()  # `coeld model add … && coeld ask` is quicker than the next look
        return type(self._why)(f"no model can answer yet: {self._why}")

    # Requests

    async def _until_admitted(self) -> None:
        """Raises Updating."""
        now = asyncio.get_running_loop().time
        patience_ends = now() + DRAIN_S + self._options.patience_s
        while self._refusal or (self.serves and not self.model):
            if now() > patience_ends:
                opening = "The new version of the model is being opened: ask again in a moment."
                raise Updating(self._refusal or opening)
            await asyncio.sleep(LOOK_S)
        if self.model is None:
            raise self.not_ready()

    def _tell_drained(self) -> None:
        """Tell the node when the last request has ended and none begins."""
        if self._refusal and not self._answers:
            self._emit(Drained())

    async def stats(self) -> dict[str, Any]:
        """What the engine says about itself now, or said last."""
        if self._process:
            self._stats_changed.clear()
            self._send({"op": "stats"})
            try:
                await asyncio.wait_for(self._stats_changed.wait(), STATS_S)
            except TimeoutError:
                log.debug("the engine is too busy to answer a stats request")
        return self._stats

    async def idle_s(self) -> float:
        """Seconds since the engine last ran a forward pass, for any device; 0 during one."""
        idle_s = (await self.stats()).get("idle_s") if self.model else None
        return math.inf if idle_s is None else float(idle_s)

    # Effects

    def load(self, lots: Iterable[Lot], narrow: bool = False) -> None:
        self._send({"op": "load", "lots": list(lots), "narrow": narrow})

    def drop(self, lots: Iterable[Lot]) -> None:
        self._send({"op": "drop", "lots": list(lots)})

    def routes(self, table: RouteTable) -> None:
        self._send({"op": "routes", "table": table.to_json()})

    def admit(self, refusal: str) -> None:
        """From now on begin no requests for that reason; an empty one: begin them again."""
        self._refusal = refusal
        self._tell_drained()

    def end_requests(self, why: str) -> None:
        """What is under way fails."""
        for number in self._answers:
            self._send({"op": "cancel", "id": number})
        self._fail_all(Updating(why))

    def open(self, model: ModelHash) -> None:
        """Have the engine let its model go and open this version of it."""
        self._chosen, self.model, self._try_open_at = model, None, 0.0
        self._why = Starting("the new version of the model is being opened")
        self._open_if_there()

    def _send(self, message: dict[str, Any]) -> None:
        """A dead engine loses it; one that does not read is soon killed, for unanswered pings."""
        if self._process and not self._process.writer.is_closing():
            self._process.writer.write(protocol.encode(message))

    # Life

    async def run(self) -> None:
        """Keep an engine running until cancelled; then stop it.

        Raises StartError when the very first one cannot start.
        """
        loop = asyncio.get_running_loop()
        pause_s = RESTART_S[0]
        while True:
            born = loop.time()
            await self._live(first=self.restarts == 0)
            if loop.time() - born > YOUNG_S:
                pause_s = RESTART_S[0]
            self.restarts += 1
            log.warning("starting a new engine in %.1f s", pause_s)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RESTART_S[1])

    async def _live(self, first: bool) -> None:
        """One engine from start to end."""
        process = await start(
            lambda fd: [*self._command, *self._options.arguments(fd)], LINE_BYTES_MAX
        )
        try:
            if not await self._expect_ready(process):
                return
            self._process = process
            async with asyncio.TaskGroup() as group:
                watch = group.create_task(self._watch(process), name="engine-watch")
                while (event := await receive(process)) is not None:
                    self._handle(event)
                watch.cancel()
        except* FrameError as group:
            log.error("the engine said something that is no message: %s", group.exceptions[0])
        except* StartError:
            if first:
                raise
            log.exception("the engine cannot start")
        finally:
            self._process = None
            self._gone()
            log.info("the engine has gone: exit status %s", await process.stop())

    async def _watch(self, process: Child) -> None:
        """Open the model as soon as there is one. Kill an engine that hangs: all else then goes as
        if it had crashed. Threads that compute or load do not keep the one that answers from it."""
        assert self._address is not None
        self._unanswered, self._pauses_until_s = 0, 0.0
        if not self._open_if_there():
            log.warning("%s", self.trouble)
            self._emit(EngineStarted(None, *self._address))
        now_s = asyncio.get_running_loop().time
        while self._unanswered < UNANSWERED_MAX or now_s() < self._pauses_until_s:
            self._send({"op": "ping"})
            await asyncio.sleep(PING_S)
            self._unanswered += 1
            if self.model is None:
                self._open_if_there()
        log.error("the engine has not answered %d pings: it is killed", self._unanswered)
        process.kill()

    def _gone(self) -> None:
        """Everybody who waits for it learns so, before its process has ended."""
        text = (
            "the engine process died while it answered; a new one is being started. Ask again in a "
            "few seconds."
        )
        if (task := asyncio.current_task()) and task.cancelling():
            text = "this device was told to stop while it answered. Ask another one."
        self.model = self.serves = None
        self._fail_all(EngineGone(text))
        was_started, self._address = self._address, None
        self.links, self._try_open_at = (), 0.0
        self._why = Starting("the engine died and is being restarted")
        if was_started:
            self._emit(EngineStopped())

    async def _expect_ready(self, process: Child) -> bool:
        """False when somebody killed it (out of memory, a person): another one may start.

        Raises StartError when it cannot start.
        """
        try:
            event = await asyncio.wait_for(receive(process), READY_S)
        except TimeoutError:
            raise StartError(
                f"the engine did not get ready within {READY_S:.0f} s. Its messages, above, may "
                "say why."
            ) from None
        if event is None:
            if await process.stop() in KILLED:
                return False
            raise StartError("the engine ended while starting. Its messages, above, say why.")
        if event.get("ev") != "ready":
            raise StartError(str(event.get("message", event)))
        self._address = (str(event["data_host"]), int(event["data_port"]))
        self._learn_kernels(event.get("kernels"))
        return True

    def _learn_kernels(self, told: Any) -> None:
        before, self.kernels = self.kernels, Kernels.from_json(told)
        if (warning := self.kernels.warning) and (before is None or warning != before.warning):
            log.warning("%s", warning)

    def _handle(self, event: dict[str, Any]) -> None:
        """One message. Raises FrameError when a field is missing or of the wrong type."""
        try:
            self._take(event["ev"], event)
        except (KeyError, TypeError, ValueError, msgspec.ValidationError) as exc:
            raise FrameError(f"{exc!r} in {str(event)[:200]}") from exc

    def _take(self, kind: str, event: dict[str, Any]) -> None:
        match kind:
            case _ if "id" in event:
                self._answer(event)
            case "pong":
                self._unanswered = 0
            case "pausing":
                now_s = asyncio.get_running_loop().time()
                self._unanswered, self._pauses_until_s = 0, now_s + event["longest_s"]
            case "stats":
                self._stats = event
                self._stats_changed.set()
            case "kernels":
                self._learn_kernels(event["kernels"])
            case "measured":
                rows = msgspec.convert(event["links"], tuple[tuple[NodeId, int, int, int], ...])
                self.links = tuple(MeasuredLink(*row) for row in rows)
                self._emit(LinksMeasured(self.links))
            case "load_failed" if not event["lots"]:
                log.warning("graphs cannot be built, the present ones go on: %s", event["why"])
            case "opened":
                self._opened(event)
            case "failed":
                self._why = NoModel(str(event["message"]))
                if self.trouble != self._complaint:
                    log.error("cannot open the model, trying on: %s", self.trouble)
                self._complaint, self.serves = self.trouble, None
            case _ if kind in TOLD:
                self._emit(msgspec.convert(event, TOLD[kind], str_keys=True))
            case _:
                raise FrameError(f"unknown event {kind!r}")

    # The model

    def _open_if_there(self) -> bool:
        """Whether the model of the configuration is there; asks the engine to open it."""
        names = self.store.names()
        name = self._wanted or (names[0] if len(names) == 1 else "")
        if not names or (name and name not in names):
            wanted = name or "smollm2-135m-instruct"
            self._why = NoModel(
                f"no model {name or 'at all'} is installed in {self.store.root}. Install one: "
                f"coeld model add {wanted} --store {self.store.root}. It is opened as soon as it "
                "is there."
            )
            return False
        if not name:
            self._why = NoModel(
                f"several models are installed ({', '.join(names)}). Say which one to serve: "
                'model.name = "…" in agent.toml.'
            )
            return False
        now = asyncio.get_running_loop().time()
        if now >= self._try_open_at:
            self._try_open_at = now + REOPEN_S
            if self.trouble != self._complaint:
                self._why = Starting(f"the model {name} is being opened")
            self._send({"op": "open", "model": name, "hash": self._version_of(name)})
        return True

    def _version_of(self, name: str) -> str:
        """The hash of the version to open; empty if the store cannot say, and the engine will."""
        try:
            hashes = [manifest.hash for manifest in self.store.versions(name)]
        except ModelError:
            return ""
        if self._chosen not in hashes:
            self._chosen = None  # it was removed meanwhile
        return self._chosen or hashes[0]

    def _opened(self, event: dict[str, Any]) -> None:
        assert self._address is not None
        try:
            found = self.store.version(str(event["model"]), ModelHash(str(event["hash"])))
        except ModelError as exc:
            self._why = Starting(f"the model was replaced while it was being opened: {exc}")
            self._try_open_at = 0.0
            return
        demand = found.demand()
        if self.model == demand or self._chosen not in (None, demand.model):
            return  # it was asked for twice, or for another one meanwhile
        self._chosen = demand.model
        self.model, self.serves = demand, (demand.name, int(event["context_tokens"]))
        self.can_think = bool(event.get("can_think"))
        self._emit(EngineStarted(demand, *self._address))


async def receive(process: Child) -> dict[str, Any] | None:
    """The next message; None when the engine has gone. Raises FrameError when it babbles."""
    try:
        line = await process.reader.readline()
    except ConnectionError:
        return None
    except ValueError as exc:
        raise FrameError(f"a line longer than {LINE_BYTES_MAX} bytes") from exc
    return protocol.decode(line) if line.endswith(b"\n") else None
