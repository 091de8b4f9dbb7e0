"""The coordinator's end of forwarding (coeld.agent.forwarding), on the port for weights.

A forwarded request does not pass this device's queue. Its entry has admitted it, and that keeps the
model open and its version unchanged on all members.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from coeld.agent.api.answering import BODY_BYTES_MAX, IMAGES_BODY_BYTES_MAX, body_of, disconnect
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.forwarding.frame_writer import FrameWriter, tokens_interval_s
from coeld.agent.forwarding.protocol import ForwardedRequest, Frame, LoadQuery, SharedRecall
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.errors import CoeldError, NoModel, Overloaded, Unavailable, Updating
from coeld.ids import ModelHash, NodeId
from coeld.wire.health import Condition
from coeld.wire.ipc.failure import NO_MEMORY, Failure
from coeld.wire.requests import Done, TokensSent

T = TypeVar("T")
SendFrame = Callable[[Frame], Awaitable[None]]
Work = Callable[[Request, NodeId, SendFrame], Awaitable[None]]


class Coordinating:
    """Serves `routes` to present members only, which also closes them on a lone device."""

    def __init__(self, forwarder: Forwarder, engine: EngineClient, node: NodeWatch) -> None:
        self._forwarder, self._engine, self._node = forwarder, engine, node
        self.routes = [
            Route(protocol.GENERATE_PATH, partial(self._stream, self._generate), methods=["PUT"]),
            Route(protocol.EMBED_PATH, partial(self._stream, self._embed), methods=["PUT"]),
            Route(protocol.LOAD_PATH, self._load, methods=["PUT"]),
            Route(protocol.RECALL_PATH, self._recall, methods=["PUT"]),
            Route(protocol.WITHDRAW_PATH, self._withdraw, methods=["PUT"]),
        ]

    async def _load(self, request: Request) -> Response:
        entry, ledger = self._sender(request), self._forwarder.ledger
        query = await _message(request, LoadQuery)
        cached = ledger.cached(query.model, query.digests)
        return Response(protocol.encode(ledger.load(self._forwarder.me, cached, without=entry)))

    async def _recall(self, request: Request) -> Response:
        self._sender(request)
        shared = await _message(request, SharedRecall)
        if client := self._client(shared.model):
            client.add_recall(shared.entries)
        return Response(status_code=204)

    async def _withdraw(self, request: Request) -> Response:
        self._sender(request)
        withdrawal = await _message(request, protocol.Withdrawal)
        if client := self._client(withdrawal.model):
            client.withdraw(withdrawal.trace_id)
        return Response(status_code=204)

    async def _stream(self, work: Work, request: Request) -> Response:
        entry, deadline_s, streams = self._sender(request), self._engine.health.deadline_s, 1
        with contextlib.suppress(KeyError, ValueError):
            deadline_s = max(1, int(request.query_params[protocol.DEADLINE])) / 1000
            streams = int(request.query_params[protocol.STREAMS])

        def answer(send: SendFrame) -> Coroutine[Any, Any, None]:
            answering = _reporting_errors(partial(work, request, entry), send)
            return run_until(self._beat(entry, deadline_s, send), answering)

        tables = (each.table for each in self._node.view.placements)
        grace_s = max((table.grace_s.get(self._forwarder.me, 0.0) for table in tables), default=0.0)
        return _FramesResponse(answer, deadline_s + grace_s, tokens_interval_s(streams, deadline_s))

    def _sender(self, request: Request) -> NodeId:
        """Raises HTTPException."""
        record = self._forwarder.members.record(request.query_params.get(protocol.SENDER, ""))
        if record is None:
            raise HTTPException(403, "only the present members of this swarm may call this")
        return record.origin

    def _client(self, model: ModelHash) -> ModelClient | None:
        return next((c for c in self._engine.slots if c.model and c.model.model == model), None)

    async def _beat(self, entry: NodeId, deadline_s: float, send: SendFrame) -> None:
        """Show that agent and engine are alive. Return when the entry has gone."""
        interval_s = deadline_s / protocol.BEATS_PER_DEADLINE
        signs = self._engine.probe()
        while self._forwarder.members.record(entry):
            await asyncio.sleep(interval_s)
            before, signs = signs, self._engine.probe()
            if signs != before:
                await send([])

    async def _embed(self, request: Request, entry: NodeId, send: SendFrame) -> None:
        texts, forwarder = await _message(request, protocol.ForwardedTexts), self._forwarder
        with forwarder.ledger.assigned(entry, forwarder.me, texts.prompt_tokens):
            encoding = self._engine.embeddings.encode(texts.order)
            if found := await run_until(disconnect(request), encoding):
                await send([found])

    async def _generate(self, request: Request, entry: NodeId, send: SendFrame) -> None:
        order = await _message(request, ForwardedRequest, IMAGES_BODY_BYTES_MAX)
        await run_until(disconnect(request), self._compute(order, entry, send))

    async def _compute(self, order: ForwardedRequest, entry: NodeId, send: SendFrame) -> None:
        """Raises CoeldError."""
        client, ledger = self._ready_client(order), self._forwarder.ledger
        for node in {*order.silent} - {self._forwarder.me}:
            self._engine.health.note(node, Condition.SILENT, "another member found it silent")
            client.watch(node, is_overdue=True)
        kept = [(order.model, digest) for digest in order.digests]
        with ledger.assigned(entry, self._forwarder.me, order.prompt_tokens, kept) as assignment:
            output: Frame = []
            async with contextlib.aclosing(client.generate(order.ask)) as events:
                async for event in events:
                    assignment.take(event)
                    if isinstance(event, protocol.Output):
                        output.append(event)
                    elif isinstance(event, TokensSent | Done):
                        await send([*output, event])
                        output = []
                    else:
                        await send([event])

    def _ready_client(self, order: ForwardedRequest) -> ModelClient:
        """Raises Unavailable."""
        client = self._client(order.model)
        if client is None or client.model is None or not self._node.view.slots[client.index].ready:
            raise NoModel("it has not loaded this version of the model")
        if why := self._engine.health.excluded_coordinators().get(self._forwarder.me):
            raise Unavailable(why)
        if client.refusal:
            raise Updating("it is changing to a new version of the model")
        if (bits := self._forwarder.kv_bits(client.model)) != order.kv_bits:
            raise Unavailable(
                f"its KV cache has {bits} bits instead of {order.kv_bits}, so it would write "
                "another text. Set the same engine.kv_cache_bits on all devices."
            )
        return client


class _FramesResponse(Response):
    """Begins before the request's body is read, so that beats cover a long upload.

    The answer is cancelled when its frames have not arrived for `silence_s`. The entry has then
    continued it elsewhere, often on the same devices, and cannot say so over a cut link.
    """

    def __init__(
        self,
        answer: Callable[[SendFrame], Coroutine[Any, Any, None]],
        silence_s: float,
        interval_s: float,
    ) -> None:
        self._answer, self._silence_s, self._interval_s = answer, silence_s, interval_s

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def write(body: bytes) -> None:
            await send({"type": "http.response.body", "body": body, "more_body": True})

        writer = FrameWriter(scope["state"]["socket"], write)
        await send({"type": "http.response.start", "status": 200})
        await run_until(writer.run(self._silence_s, self._interval_s), self._answer(writer.put))
        await send({"type": "http.response.body", "body": bytes(writer.queued)})


async def _reporting_errors(work: Callable[[SendFrame], Awaitable[None]], send: SendFrame) -> None:
    try:
        await work(send)
    except HTTPException as exc:
        await send([Failure.of(Unavailable(exc.detail))])
    except MemoryError:
        await send([Failure.of(Overloaded(NO_MEMORY))])
    except CoeldError as exc:
        await send([Failure.of(exc)])


async def _message(request: Request, kind: type[T], bytes_max: int = BODY_BYTES_MAX) -> T:
    """Raises HTTPException."""
    try:
        return msgspec.msgpack.decode(await body_of(request, bytes_max), type=kind)
    except (ValueError, RecursionError, ClientDisconnect, Overloaded) as exc:
        raise HTTPException(400, f"it cannot read the request: {exc}") from exc
