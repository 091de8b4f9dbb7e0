"""The agent's end of one of the engine's slots: opens its model, carries requests and answers.

Requests come here once the node has admitted them (coeld.agent.queueing.request_queue). Before a
version switch the node admits none, and this client reports when the last admitted one has ended.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Final

from msgspec import Raw, structs

from coeld.agent.engine_link.answer_tally import AnswerTally
from coeld.agent.engine_link.engine_requests import PendingRequests, SendCommand, new_id, unexpected
from coeld.errors import EngineGone, ModelError, NoModel, Starting, Updating
from coeld.ids import Lot, ModelHash, NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm
from coeld.store.store import Store
from coeld.swarm.events import (
    Admit,
    AnswersRunning,
    Drained,
    EndRequests,
    EngineStarted,
    Event,
    SlotEffect,
    SlotEvent,
)
from coeld.wire.conversations import RecallEntries
from coeld.wire.fair_queue import NO_TICKET, Ticket
from coeld.wire.ipc import commands, events
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.ipc.gpu import FAILED_STATES, GpuStatus
from coeld.wire.ipc.node import (
    BackendChanged,
    DropLots,
    KeepWaiting,
    LoadLots,
    LotsLoaded,
    OpenFailed,
    RunSelfTest,
    SetRoutes,
)
from coeld.wire.requests import (
    AnswerEvent,
    Done,
    Embedded,
    GenerationRequest,
)

REOPEN_S: Final = 5.0
"""After this long, the engine is asked again to open a model."""
FAILED_STARTS_MAX: Final = 3
"""After so many in a row, requests no longer wait for this device's engine."""

log = logging.getLogger(__name__)


class ModelClient:
    """Everything may be called at any time."""

    def __init__(
        self,
        index: int,
        store: Store,
        send: SendCommand,
        emit: Callable[[Event], None],
    ) -> None:
        self.index = index
        self._send = send
        self.requests = PendingRequests(send, self._report_if_drained)
        self.store, self._emit_to_node = store, emit
        self._reserved: set[int] = set()
        """These requests are admitted and may still send something to the engine."""
        self._answers = 0
        self._address: tuple[str, int] | None = None
        """The engine listens here; it is None while no engine runs."""
        self.name = ""
        """The slot is to hold this model; the name is empty if it is free."""
        self._try_open_at = 0.0
        self._reading: asyncio.Future[list[ModelDemand] | None] | None = None
        """A thread reads the model's manifests before each attempt to open it."""
        self._versions: list[ModelDemand] | None = None
        """Holds its last result."""
        self._chosen: ModelHash | None = None
        """This version is to be open. None selects the oldest, which the swarm had open last."""
        self.refusal = ""
        """During a version switch, this explains why the node admits no requests."""
        self._why: NoModel = Starting("the engine is starting")
        """This explains why no model is open, and what to do."""
        self._logged_error = ""
        self.model: ModelDemand | None = None
        """This is None while no model is open."""
        self.serves: tuple[str, int] | None = None
        """Requests are for the model with this name and context length: the open one, or the one
        whose next version is being opened."""
        self._failed_starts = 0
        self.is_prepared = False
        """The engine was told to get ready to coordinate the open model."""
        self.gpu = GpuStatus()
        self.backend = BackendStatus()

    @property
    def open_error(self) -> str:
        """Explain why no model is open and what to do, or return "" if one is."""
        return "" if self.model else str(self._why)

    @property
    def failed(self) -> bool:
        """Whether the last attempt to open the model failed."""
        return self.model is None and not isinstance(self._why, Starting)

    @property
    def cannot_start(self) -> bool:
        return self._failed_starts >= FAILED_STARTS_MAX

    @property
    def versions(self) -> Sequence[ModelDemand]:
        """Return the model's versions, as they were last read from the store."""
        return self._versions or ()

    def not_ready(self) -> NoModel:
        """Return the error for a request that comes while no model is open."""
        return type(self._why)(f"no model can answer yet: {self._why}")

    # Requests

    async def generate(self, ask: GenerationRequest) -> AsyncGenerator[AnswerEvent, None]:
        """Yield the events of an answer; closing the generator cancels it. Raises CoeldError."""
        self._require_model()
        began_s = time.monotonic()
        tally = AnswerTally(is_timed=not (ask.relayed and ask.relayed.tokens))
        self._count_answers(1)
        try:
            with self.requests.start(commands.Generate(self.index, new_id(), ask)) as output:
                while True:
                    event = await output.receive()
                    if not isinstance(event, AnswerEvent):
                        raise unexpected(event)
                    tally.add(event)
                    tally.is_timed &= len(self.requests) <= 1
                    if isinstance(event, Done):
                        break
                    yield event
        finally:
            self._count_answers(-1)
            if answered := tally.result(time.monotonic() - began_s):
                self.emit(answered)
        yield event

    def _count_answers(self, change: int) -> None:
        self._answers += change
        self.emit(AnswersRunning(self._answers))

    async def embed(
        self,
        texts: Sequence[str | Sequence[int]],
        truncate: bool = False,
        ticket: Ticket = NO_TICKET,
        tokens_max: int = 0,
    ) -> Embedded:
        """Compute a unit vector for each text or list of tokens. With `truncate`, long texts are
        cut to the context instead of being refused. Raises CoeldError."""
        self._require_model()
        command = commands.EmbedTexts(self.index, new_id(), texts, truncate, ticket, tokens_max)
        return await self.requests.vectors(command)

    async def token_chunks(
        self, text: str | Raw | GenerationRequest, special: bool = True, plain: bool = False
    ) -> AsyncGenerator[list[int], None]:
        """Yield the tokens of a text or a prompt in non-empty chunks, so that a large one needs
        little memory. `special` and `plain` apply to a text, as in `TokenizeText`."""
        self._require_model()
        command = (
            commands.TokenizePrompt(self.index, new_id(), text)
            if isinstance(text, GenerationRequest)
            else commands.TokenizeText(self.index, new_id(), text, special, plain)
        )
        with self.requests.start(command) as output:
            while True:
                match await output.receive():
                    case events.TokenChunk(tokens):
                        yield tokens
                    case events.ChunksDone():
                        return
                    case other:
                        raise unexpected(other)

    async def pieces(self, tokens: Sequence[int]) -> list[events.Piece]:
        """Return the text of each token. They come in one event, so ask for few at a time."""
        self._require_model()
        with self.requests.start(commands.SpellTokens(self.index, new_id(), tokens)) as output:
            if not isinstance(found := await output.receive(), events.Pieces):
                raise unexpected(found)
            return found.pieces

    async def detokenize(self, tokens: Sequence[int]) -> str:
        return await self._text(commands.DetokenizeText(self.index, new_id(), tokens))

    async def prompt_text(self, ask: GenerationRequest) -> str:
        """Return a conversation as its chat template renders it."""
        return await self._text(commands.TokenizePrompt(self.index, new_id(), ask, as_text=True))

    async def _text(self, command: commands.SlotRequest) -> str:
        self._require_model()
        chunks: list[str] = []
        with self.requests.start(command) as output:
            while True:
                match await output.receive():
                    case events.TextChunk(text):
                        chunks.append(text)
                    case events.ChunksDone():
                        return "".join(chunks)
                    case other:
                        raise unexpected(other)

    def add_recall(self, entries: RecallEntries) -> None:
        self._send(commands.AddRecall(self.index, entries))

    def watch(self, node: NodeId, is_overdue: bool) -> None:
        self._send(commands.WatchPeer(self.index, node, is_overdue))

    def prepare(self) -> None:
        self.is_prepared = True
        self._send(commands.Prepare(self.index))

    def withdraw(self, trace_id: int) -> None:
        self._send(commands.WithdrawAnswer(self.index, trace_id))

    def hand_over(self) -> None:
        self._send(commands.HandOver(self.index))

    def reserve(self, request: int) -> None:
        """Keep the open version for an admitted request, until `release`."""
        self._reserved.add(request)

    def release(self, request: int) -> None:
        if request in self._reserved:
            self._reserved.remove(request)
            self._report_if_drained()

    def _require_model(self) -> None:
        if self.model is None:
            raise self.not_ready()

    def _report_if_drained(self) -> None:
        """Notify the node when the last request has ended and none begins."""
        if self.refusal and not self.requests and not self._reserved:
            self.emit(Drained())

    # Effects

    def load(self, lots: Sequence[Lot], form: LotForm) -> None:
        """The lots are on disk by now, which is all that Form.STORED asks for."""
        if form is LotForm.STORED:
            self.emit(LotsLoaded(tuple(lots)))
        else:
            self._send(LoadLots(tuple(lots), form, slot=self.index))

    def perform(self, effect: SlotEffect) -> None:
        """Carry out the effects that do not concern the weights on disk."""
        match effect:
            case SetRoutes() | KeepWaiting() | RunSelfTest() | DropLots():
                self._send(effect)
            case Admit(refusal):
                self.refusal = refusal
                self._report_if_drained()
            case EndRequests(why):
                self._reserved.clear()
                self.requests.cancel_all(Updating(why))
            case _:
                raise AssertionError(effect)

    def open(self, model: ModelHash) -> None:
        """Have the engine close its model and open this version of it."""
        self._chosen = model
        self.model = self._reading = None
        self._try_open_at = 0.0
        self._why = Starting("the new version of the model is being opened")
        self.open_if_there()

    def assign(self, name: str) -> None:
        """Close the model, and open the named one, if any, as soon as it is in the store."""
        if self.name:
            self._send(commands.CloseSlot(self.index))
        self.name = name
        self.refusal = self._logged_error = ""
        self._try_open_at = 0.0
        self.model = self.serves = self._chosen = self._reading = self._versions = None
        self.requests.fail_all(NoModel("The model was closed: ask again."))
        if self._address:
            self._why = Starting(f"the model {name} is being opened")
        self.open_if_there()

    def emit(self, event: SlotEvent) -> None:
        self._emit_to_node(structs.replace(event, slot=self.index))

    # The engine

    def engine_started(self, address: tuple[str, int]) -> None:
        self._address, self._try_open_at, self._failed_starts = address, 0.0, 0

    def engine_gone(self, error: EngineGone) -> None:
        self._failed_starts += self._address is None
        self.model = self.serves = self._address = None
        self.gpu = GpuStatus()
        self.backend = BackendStatus()
        self.requests.fail_all(error)
        self._why = Starting("the engine died and is being restarted")
        if self.cannot_start:
            self._why = Starting("the engine cannot start. The log of this device says why.")
        self.open_if_there()

    def handle(self, event: events.SlotNews) -> None:
        match event:
            case events.SlotOpened() | OpenFailed() if event.model != self.name:
                pass  # it was closed meanwhile
            case events.SlotOpened():
                self._opened(event)
            case OpenFailed():
                self._open_failed(event.failure.message)
                self.emit(event)
            case events.ContextChanged(tokens=tokens):
                if self.serves:
                    self.serves = self.serves[0], tokens
            case BackendChanged(status=backend):
                self._backend_changed(backend)
                self.emit(event)
            case events.GpuChanged(status=status):
                self._gpu_changed(status)
            case _:
                self.emit(event)

    def _open_failed(self, message: str) -> None:
        self._why = NoModel(message)
        self.serves = None
        if self.open_error != self._logged_error:
            log.error("cannot open the model, and will retry: %s", self.open_error)
        self._logged_error = self.open_error

    def _backend_changed(self, backend: BackendStatus) -> None:
        if backend != self.backend:
            log.info("the back end of %s is %s", self.name, backend.describe())
        self.backend = backend

    def _gpu_changed(self, status: GpuStatus) -> None:
        if status.state not in (self.gpu.state, "off"):
            level = logging.WARNING if status.state in FAILED_STATES else logging.INFO
            log.log(level, "the GPU is %s", status.describe())
        self.gpu = status

    def open_if_there(self) -> bool:
        """Have the model opened unless it is open. Return whether it was in the store when that was
        last read. While no engine starts, the manifests are still read for forwarding."""
        if not (self.name and (self._address or self._failed_starts)):
            return False
        loop = asyncio.get_running_loop()
        if self.model is None and self._reading is None and loop.time() >= self._try_open_at:
            self._reading = loop.run_in_executor(None, self._read_versions, self.name)
            self._reading.add_done_callback(self._send_open)
        return self._versions is not None

    def _read_versions(self, name: str) -> list[ModelDemand] | None:
        """Return the model's versions, the oldest first, or None if it is not in the store. If the
        store fails, the list is empty and the engine reports why."""
        try:
            if not self.store.changed(name):
                return None
            return [manifest.demand() for manifest in self.store.versions(name)]
        except (ModelError, OSError):
            return []

    def _send_open(self, reading: "asyncio.Future[list[ModelDemand] | None]") -> None:
        if reading is not self._reading:  # another model or version is wanted by now
            return
        self._reading, self._versions = None, reading.result()
        if self._versions is None or self._address is None or self.model:
            return
        self._try_open_at = asyncio.get_running_loop().time() + REOPEN_S
        if self.open_error != self._logged_error:
            self._why = Starting(f"the model {self.name} is being opened")
        hashes = [version.model for version in self._versions]
        if hashes and self._chosen not in hashes:
            self._chosen = None  # it was removed meanwhile
        wanted = (self._chosen or hashes[0]) if hashes else ModelHash("")
        self._send(commands.OpenSlot(self.index, self.name, wanted))

    def _opened(self, event: events.SlotOpened) -> None:
        assert self._address is not None
        demand = next((each for each in self._versions or () if each.model == event.hash), None)
        if demand is None:
            self._why = Starting("the model was replaced while it was being opened")
            self._try_open_at = 0.0
            return
        if self.model == demand or self._chosen not in (None, demand.model):
            return  # it was asked for twice, or for another one meanwhile
        self._chosen, self.is_prepared = demand.model, False
        self.model, self.serves = demand, (demand.name, event.context_tokens)
        self.emit(EngineStarted(demand, *self._address))
