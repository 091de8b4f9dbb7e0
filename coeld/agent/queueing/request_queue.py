"""The one place where a request waits for its model.

The node decides when a request may begin (coeld.swarm.models.residency). Until then it waits here:
behind the answers of other models, while its own is fetched and loaded, and while that switches to
a new version. A request has one deadline, which moves whenever its model makes progress. It also
gives up when its model cannot be opened. Once admitted, it is answered by one version of the model,
on the member that coeld.agent.forwarding chooses.
"""

import asyncio
import contextlib
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import dataclass
from typing import Final

from coeld.agent.catalogue.models import Models
from coeld.agent.engine_link.embedding_client import TEXTS_MAX, VALUES_MAX, EncoderRequest
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.forwarding.embeddings import EncoderForwarder
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.forwarding.text_batches import TextBatches
from coeld.agent.forwarding.window import RequestWindow
from coeld.agent.queueing.request_progress import EmbeddingProgress, RequestProgress
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import wait_at_most
from coeld.agent.weights.transfers import Transfers
from coeld.errors import (
    BadRequest,
    CoeldError,
    EngineGone,
    NotCovered,
    Starting,
    Updating,
)
from coeld.swarm.events import (
    Admission,
    BeginRequest,
    Event,
    RefuseRequest,
    RequestEnded,
    RequestQueued,
    UnloadRequested,
)
from coeld.units import size_text
from coeld.wire.demand import Installed
from coeld.wire.fair_queue import Ticket
from coeld.wire.health import DISK_STALL_S
from coeld.wire.requests import Admitted, AnswerEvent, Embedded, GenerationRequest
from coeld.wire.status import RequestStatus

QUIET_S: Final = 5.0
"""A stream begins after waiting this long. Later errors cannot set its HTTP status."""

# Each of these is added to engine.patience_s, and limits the time without progress.
STALL_S: Final = DISK_STALL_S
"""This applies while the model is loaded: another device may be fetching a batch."""
OPENING_S: Final = 600.0
"""This applies while another device fetches what it needs to open the model."""
DRAIN_S: Final = 60.0
"""This applies while a version switch waits for running answers. Only the new request fails."""

CHANGING_SWARM: Final = "no model can answer yet: this device is changing its swarm"
STOPPING: Final = "this device is stopping, and its log says why. Ask another one."


@dataclass(slots=True)
class _Waiter:
    number: int
    name: str
    outcome: Admission | None = None
    progress: object = None
    """This holds the state of the model at the last check; any change counts as progress."""
    progressed_s: float = 0.0

    def stalled_s(self, progress: object, now_s: float) -> float:
        """Record the model's state, and return how long it has been unchanged."""
        if progress != self.progress:
            self.progress, self.progressed_s = progress, now_s
        return now_s - self.progressed_s


class RequestQueue:
    """Pass the node's decisions to `decided`, together with the view of their step."""

    def __init__(
        self,
        models: Models,
        engine: EngineClient,
        node: NodeWatch,
        transfers: Transfers,
        forwarder: Forwarder,
        patience_s: float,
        emit: Callable[[Event], None],
        leaving: Callable[[], bool],
        version_split: Callable[[], str] = lambda: "",
    ) -> None:
        """`leaving` returns whether this device is changing its swarm, and `version_split` names
        any members that it cannot work with because of their version."""
        self._version_split = version_split
        self._models = models
        self._engine = engine
        self._node = node
        self._transfers = transfers
        self._forwarder = forwarder
        self._encoders = EncoderForwarder(forwarder, engine, node)
        self._batches = TextBatches()
        self._patience_s = patience_s
        self._emit = emit
        self._leaving = leaving
        self._waiters: dict[int, _Waiter] = {}
        self._requests: list[RequestProgress] = []
        self._windows = defaultdict[str, RequestWindow](RequestWindow)
        self._numbers = itertools.count(1)

    async def generate(
        self, name: str, asks: tuple[GenerationRequest, ...], keep_alive_s: float | None = None
    ) -> AsyncGenerator[AnswerEvent | None, None]:
        """Yield the events of the answers, one answer after the other. Before that, yield None
        every QUIET_S of waiting. Raises CoeldError."""
        progress = RequestProgress(name, len(asks), time.monotonic)
        window = self._windows[name]
        with self._followed(progress), contextlib.ExitStack() as queued:
            turn = queued.enter_context(window.queued(asks[0].ticket))
            await wait_at_most(turn, QUIET_S)
            while not turn.is_set():
                yield None
                await wait_at_most(turn, QUIET_S)
            waiter = queued.enter_context(self._enqueued(name, keep_alive_s))
            while (client := await self._wait(waiter)) is None:
                yield None

            def assigned(coordinator: str) -> None:
                progress.assigned(coordinator)
                if coordinator:  # it may have waited here first, and released its version
                    client.reserve(waiter.number)

            for count, ask in enumerate(asks, 1):
                answer = self._forwarder.generate(client, ask, assigned)
                async with contextlib.aclosing(answer):
                    async for event in answer:
                        # A slow reader does not delay a version switch, but a forwarded answer
                        # needs its version until it ends, in case it continues here.
                        if count == len(asks) and not progress.coordinator:
                            client.release(waiter.number)
                        if not isinstance(event, Admitted):
                            window.leave(turn)
                        progress.take(event)
                        yield event

    async def embed(self, model: Installed, order: EncoderRequest, ticket: Ticket) -> Embedded:
        """Run an embedding model or a reranker, or a chat model in its place. Raises CoeldError."""
        _check_texts(model, order, model.dimensions)

        async def run(batch: EncoderRequest) -> Embedded:
            if self._node.is_closed:
                raise EngineGone(STOPPING)
            if model.dimensions:
                return await self._encoders.embed(model, batch)
            async with self.using(model.name, batch.keep_alive_s) as client:
                _check_texts(model, batch, client.model.hidden if client.model else 0)
                texts = [text or " " for text in batch.texts]
                return await client.embed(texts, batch.truncate, ticket, batch.tokens_max)

        progress = EmbeddingProgress(model.name, len(order.texts), time.monotonic)
        with self._followed(progress):
            found = await self._batches.embed(order, ticket, self._windows[model.name], run)
            progress.finish(found)
        return found

    def held_back(self, name: str) -> int:
        """Count the requests for a model that neither the node nor an engine knows of yet."""
        return len(self._windows[name].waiting)

    def status(self) -> list[RequestStatus]:
        """Describe the unfinished requests, oldest first."""
        return [progress.status() for progress in self._requests if not progress.complete]

    @contextlib.asynccontextmanager
    async def using(
        self, name: str, keep_alive_s: float | None = None
    ) -> AsyncGenerator[ModelClient, None]:
        """Wait for the model's client, and keep the model open meanwhile. Raises CoeldError."""
        with self._enqueued(name, keep_alive_s) as waiter:
            while (client := await self._wait(waiter)) is None:
                pass
            yield client

    def decided(self, outcome: Admission) -> None:
        waiter = self._waiters.get(outcome.request)
        if waiter is None:
            return
        if isinstance(outcome, BeginRequest):
            self._engine.slots[outcome.slot].reserve(waiter.number)
        waiter.outcome = outcome

    async def keep(self, model: Installed, keep_alive_s: float | None, by_owner: bool) -> None:
        """Open a model for that long, or with 0 let it close. Raises CoeldError."""
        if model.dimensions and keep_alive_s == 0:
            await self._encoders.unload(model)
        elif model.dimensions:
            order = EncoderRequest(model.name, [], keep_alive_s=keep_alive_s)
            await self._encoders.embed(model, order)
        elif keep_alive_s == 0:
            await self._models.unload(model.name, by_owner)
        else:
            async with self.using(model.name, keep_alive_s):
                pass

    @contextlib.contextmanager
    def _followed(self, progress: RequestProgress) -> Iterator[None]:
        """List a request in `status` while it lasts, and log how it ends."""
        self._requests.append(progress)
        try:
            yield
        except CoeldError as exc:
            progress.log_unfinished(exc)
            raise
        except (asyncio.CancelledError, GeneratorExit):
            if not progress.complete:
                progress.log_unfinished(None)
            raise
        finally:
            self._requests.remove(progress)

    @contextlib.contextmanager
    def _enqueued(self, name: str, keep_alive_s: float | None) -> Iterator[_Waiter]:
        if self._models.state(name) != "open" and self._leaving():
            raise Starting(CHANGING_SWARM)
        waiter = _Waiter(next(self._numbers), name)
        self._waiters[waiter.number] = waiter
        self._emit(RequestQueued(waiter.number, name, keep_alive_s))
        try:
            yield waiter
        except NotCovered as exc:
            if split := self._version_split():
                raise NotCovered(f"{name} cannot answer. {split}", exc.missing_bytes) from exc
            client = self._models.client(name)
            if client and (lost := self._node.view.slots[client.index].lost_weights()):
                raise NotCovered(f"{lost}.", exc.missing_bytes) from exc
            if exc.missing_bytes and (absent := self._models.absent_members()):
                raise NotCovered(
                    f"The running devices cannot hold {name}: {size_text(exc.missing_bytes)} of "
                    f"memory are missing without {absent}. Wake, switch on or reconnect what is "
                    "offline.",
                    exc.missing_bytes,
                ) from exc
            raise
        finally:
            del self._waiters[waiter.number]
            if isinstance(waiter.outcome, BeginRequest):
                self._engine.slots[waiter.outcome.slot].release(waiter.number)
            self._emit(RequestEnded(waiter.number, name))

    async def _wait(self, waiter: _Waiter) -> ModelClient | None:
        """Return the client that answers, or None after QUIET_S of waiting. A version switch is
        waited out, so that its failure can still set a stream's HTTP status. Raises CoeldError."""
        until_s = time.monotonic() + QUIET_S
        while waiter.outcome is None:
            if self._node.is_closed:
                raise Starting(CHANGING_SWARM) if self._leaving() else EngineGone(STOPPING)
            switching = self._check_progress(waiter)
            if (left_s := until_s - time.monotonic()) <= 0 and not switching:
                return None
            await self._node.next_view(QUIET_S if switching else left_s)
        if isinstance(waiter.outcome, RefuseRequest):
            raise self._refusal(waiter.name, waiter.outcome.missing_bytes)
        return self._engine.slots[waiter.outcome.slot]

    def _refusal(self, name: str, missing_bytes: int) -> CoeldError:
        if not missing_bytes:
            return self._models.unknown(name)
        return NotCovered(
            f"The devices of this swarm cannot hold {name}: {size_text(missing_bytes)} of memory "
            "are missing. Choose a smaller model, or add a device.",
            missing_bytes,
        )

    def _check_progress(self, waiter: _Waiter) -> bool:
        """Raise CoeldError if waiting longer would not help. Return whether the request waits for
        a version switch."""
        client = self._models.client(waiter.name)
        now_s = asyncio.get_running_loop().time()
        if client is not None and self._node.view.models.is_loading(waiter.name):
            self._check_loading(waiter, client, now_s)
        elif client is not None and client.refusal:
            if waiter.stalled_s("switching", now_s) > self._patience_s + DRAIN_S:
                raise Updating(client.refusal)
            return True
        else:
            waiter.progress = None  # it waits for other models, whose turns are limited
        return False

    def _check_loading(self, waiter: _Waiter, client: ModelClient, now_s: float) -> None:
        """A model that has failed is unloaded; one that is only slow goes on loading."""
        slot = self._node.view.slots[client.index]
        sync = self._transfers.syncs[client.index]
        served = [offer.model.serving for offer in slot.offers if offer.model.hash]
        reason = sync.open_error if client.model is None else slot.load_error
        progress = served, sync.fetching, None if reason else self._engine.load_progress
        overdue_s = waiter.stalled_s(progress, now_s) - self._patience_s
        if (client.failed and not sync.fetching) or (reason and overdue_s > 0):
            self._emit(UnloadRequested(waiter.name))
            if reason:
                raise NotCovered(f"{waiter.name} cannot be loaded: {reason}")
            raise client.not_ready()
        if overdue_s > (OPENING_S if slot.swarm and slot.swarm.opening else STALL_S):
            text = f"Loading {waiter.name} makes no progress: see `coeld status`, and ask again."
            raise NotCovered(text)


def _check_texts(model: Installed, order: EncoderRequest, dimensions: int) -> None:
    """Raises BadRequest."""
    most = min(TEXTS_MAX, VALUES_MAX // max(1, dimensions))
    if len(order.texts) > most:
        param = "documents" if model.kind == "reranker" else "input"
        raise BadRequest(f"{param} has more than {most} texts: send it in parts.", param)
