"""Turns a request into its HTTP response: whole, or as a stream that shows signs of life.

A client that goes away, or stops reading, ends its request in the engine too. An answer that breaks
half way says so in the stream and ends without what would make it look finished.
"""

import asyncio
import contextlib
import re
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api.alias_defaults import with_defaults
from coeld.agent.api.answer_size import AnswerSize
from coeld.agent.api.exchange import Exchange
from coeld.agent.api.large_bodies import parse_body
from coeld.agent.api.names_in_use import NamesInUse
from coeld.agent.api.openai.attachments import ATTACHMENTS_MAX
from coeld.agent.api.openai.request import ParsedBody
from coeld.agent.api.server.body_budget import (
    FREE_BYTES,
    ReserveAnswer,
    cost_bytes,
    for_answer,
    reserve,
)
from coeld.agent.api.server.gate import RESTRICTED, TENANT
from coeld.agent.api.server.sockets import origin_of
from coeld.agent.api.streaming import STREAMED, KeepAliveResponse, SendChunk
from coeld.agent.catalogue.models import Models
from coeld.agent.catalogue.target_choice import Answers, TargetChoice
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.agent.support.tasks import run_until
from coeld.errors import BadRequest, CoeldError, Overloaded
from coeld.wire.demand import Installed
from coeld.wire.fair_queue import Ticket
from coeld.wire.images import new_marks, without
from coeld.wire.requests import AnswerEvent, GenerationRequest

BODY_BYTES_MAX: Final = 8 << 20
"""This is far more text than any context holds."""
IMAGES_BODY_BYTES_MAX: Final = 48 << 20
"""This applies with images in base64: a phone's largest photo takes 35 MB."""
IMAGE_DATA: Final = re.compile(rb'(?:base64,|"(?:\\?/9j|_9j|iVBOR|UklGR|R0lGO|AAAA))[\w+/=\\-]*')
"""This matches base64 in a data URL, or from the signature of a JPEG, PNG, WebP, GIF or HEIC."""
BODY_S: Final = 60.0
"""A body gets this long to arrive, not counting the wait for memory."""


class RequestContext(NamedTuple):
    """Holds what a handler needs of a request, beside its body."""

    ticket: Ticket
    tenant: int
    """This is `GenerationRequest.tenant`."""
    reserve_answer: ReserveAnswer
    may_manage: bool = False
    """It may install, remove and unload models for the whole swarm."""


Work = Coroutine[Any, Any, Response]
Handler = Callable[[bytes, RequestContext], Work]
MakeExchange = Callable[[bytes, RequestContext], Awaitable[Exchange]]


class Answering:
    """Answers requests; `counters` records how many ended in which way."""

    def __init__(self, models: Models, queue: RequestQueue) -> None:
        self._models = models
        self._queue = queue
        self.counters: Counter[str] = Counter()
        self.names = NamesInUse(models)

    def at(self, path: str, kind: Callable[[bytes], Exchange]) -> Route:
        """Make a route that generates answers; `kind` makes an exchange from a body."""

        async def make(body: bytes, _: RequestContext) -> Exchange:
            return await parse_body(len(body), kind, body)

        return self.at_async(path, make)

    def at_async(self, path: str, make: MakeExchange) -> Route:
        """Like `at`, for an exchange that has to fetch what its body refers to."""

        async def endpoint(request: Request) -> Response:
            exchange = await _exchange_of(request, make)
            work = self._respond(exchange, context_of(request))
            return await self.while_connected(request, work)

        return Route(path, endpoint, methods=["POST"])

    def post(
        self, path: str, handler: Handler, method: str = "POST", images: bool = False
    ) -> Route:
        """Make a route whose handler gets the body and is cancelled if the client disconnects."""

        async def endpoint(request: Request) -> Response:
            body = await body_of(request, IMAGES_BODY_BYTES_MAX if images else BODY_BYTES_MAX)
            _check_text(body)
            return await self.while_connected(request, handler(body, context_of(request)))

        return Route(path, endpoint, methods=[method])

    async def while_connected(self, request: Request, work: Work) -> Response:
        """Return the result of `work`, which is cancelled if the client disconnects."""
        return await run_until(disconnect(request), work) or self.left()

    def left(self) -> Response:
        """Count a request whose client has gone, and return a placeholder."""
        self.counters["abandoned"] += 1
        return Response(status_code=499)  # nobody is there to read it

    async def _respond(self, exchange: Exchange, context: RequestContext) -> Response:
        """Return the answer, or the beginning of its stream. Raises CoeldError."""
        asked, keep_alive_s = exchange.parsed, exchange.keep_alive_s
        find = self._models.find_chat if asked.asks else self._models.find
        model = await find(asked.model)
        choice = self._models.choice(asked.model)
        if choice is None:
            exchange.asks = for_model(asked, model, self._models, context)
        self.names.add(asked.model, model)
        shown = choice.label if choice and asked.asks else model.name  # until the first token
        exchange.begin(secrets.token_hex(12), time.time(), shown)
        self.counters["requests"] += 1
        if not asked.asks:
            if choice:
                choice.activate(keep_alive_s)
            await self._queue.keep(model, keep_alive_s, context.may_manage)
            self.counters["completed"] += 1
            return JSONResponse(exchange.whole())
        if choice:
            start = partial(self._start, exchange, context, choice)
            events = choice.generate(start, keep_alive_s, exchange.change_model)
        else:
            events = self._queue.generate(model.name, exchange.asks, keep_alive_s)
        take = partial(_take, exchange, AnswerSize(exchange), context.reserve_answer)
        async with contextlib.AsyncExitStack() as unless_streamed:
            unless_streamed.push_async_callback(events.aclose)
            if asked.stream:
                try:
                    first = await anext(events)
                    chunk = exchange.alive() if first is None else await take(first)
                except exchange.refusals_in_stream as exc:
                    self.counters["broken"] += 1
                    return Response(exchange.broken(exc), 200, STREAMED, exchange.media_type)
                unless_streamed.pop_all()
                write = partial(self._stream, exchange, take, chunk, events)
                return KeepAliveResponse(write, exchange)
            async for event in events:
                if event is not None:
                    await take(event)
        self.counters["completed"] += 1
        return JSONResponse(exchange.whole())

    def _start(
        self, exchange: Exchange, context: RequestContext, choice: TargetChoice, model: Installed
    ) -> Answers:
        """Ask one target of an alias. Ollama's `context` consists of token ids, so only the first
        target takes and returns it. Raises BadRequest."""
        asks = for_model(exchange.parsed, model, self._models, context)
        if model.name != choice.targets[0]:
            if asks[0].context:
                raise BadRequest("context has another model's tokens. Use /api/chat.", "context")
            asks = tuple(replace(ask, context=None) for ask in asks)
        exchange.asks = asks
        return self._queue.generate(model.name, asks, exchange.keep_alive_s)

    async def _stream(
        self,
        exchange: Exchange,
        take: Callable[[AnswerEvent], Awaitable[bytes]],
        first: bytes,
        rest: Answers,
        send: SendChunk,
    ) -> None:
        end = "abandoned"
        try:
            async with contextlib.aclosing(rest):
                await send(first)
                async for event in rest:
                    if event is not None and (chunk := await take(event)):
                        await send(chunk)
            end = "completed"
            await send(exchange.end())
        except CoeldError as exc:
            end = "broken"
            await send(exchange.broken(exc))
        finally:
            self.counters[end] += 1


def context_of(request: Request) -> RequestContext:
    scope = request.scope
    tenant = scope.get(TENANT, 0)
    ticket = Ticket(f"key {tenant}" if tenant else origin_of(scope), time.time())
    return RequestContext(ticket, tenant, for_answer(scope), RESTRICTED not in scope)


async def _take(
    exchange: Exchange, size: AnswerSize, reserve_answer: ReserveAnswer, event: AnswerEvent
) -> bytes:
    """Raises BadRequest, and Overloaded: the engine would not wait until memory is free."""
    size.add(event)
    await reserve_answer(size.memory_bytes, False)
    return exchange.take(event)


def for_model(
    asked: ParsedBody, model: Installed, models: Models, context: RequestContext
) -> tuple[GenerationRequest, ...]:
    """Return the requests for the engine, with the defaults of their alias. Raises BadRequest."""
    asks = with_defaults(asked, models.defaults(asked.model, model))
    return tuple(
        replace(
            _with_visible_images(ask, model, models),
            stream=asked.stream,
            tenant=context.tenant,
            ticket=context.ticket,
        )
        for ask in asks
    )


def _with_visible_images(
    ask: GenerationRequest, model: Installed, models: Models
) -> GenerationRequest:
    """Fix the size of the images. Raises BadRequest if the model cannot see a new one."""
    if not ask.images:
        return ask
    if model.can_see:
        return replace(ask, large_image_pixels_max=models.image_limits.of(model).pixels_max)
    if not new_marks(ask.messages, ask.images):
        return without(ask, ask.images)
    able = ", ".join(sorted(one.name for one in models.listing() if one.can_see))
    advice = (
        "No installed model does: see `coeld model list`, or `coeld model add --help` (--vision)."
    )
    advice = f"Installed models that do: {able}." if able else advice
    raise BadRequest(f"{model.name} does not accept images. {advice}", "messages")


async def body_of(request: Request, bytes_max: int = BODY_BYTES_MAX) -> bytes:
    """Read the body once there is memory for it. Raises HTTPException as soon as it is too large
    or too slow, Overloaded, and ClientDisconnect when there will be no more."""
    declared = request.headers.get("content-length", "")
    expected = int(declared) if declared.isdigit() else 0
    body = bytearray()
    chunks = request.stream()
    left_s = BODY_S
    reserved = FREE_BYTES
    try:
        while (size := max(expected, len(body))) <= bytes_max:
            if size > reserved:
                reserved = size
                text_bytes = min(size, BODY_BYTES_MAX)
                await reserve(request.scope, cost_bytes(text_bytes, size - text_bytes))
            began_s = time.monotonic()
            async with asyncio.timeout(left_s):
                if (chunk := await anext(chunks, None)) is None:
                    return bytes(body)
            body += chunk
            left_s -= time.monotonic() - began_s
    except TimeoutError:
        raise HTTPException(408, f"the body did not arrive within {BODY_S:.0f} s") from None
    except Overloaded:
        body.clear()
        await _discard(chunks)
        raise
    raise HTTPException(413, f"the body is larger than {bytes_max} bytes")


async def _discard(chunks: AsyncIterator[bytes]) -> None:
    """Most clients read no answer before they have sent the whole body."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(BODY_S):
            async for _ in chunks:
                pass


async def _exchange_of(request: Request, make: MakeExchange) -> Exchange:
    """Parses the body, which is then freed, and corrects its reservation for its images and
    for the stored messages that it refers to."""
    body = await body_of(request, IMAGES_BODY_BYTES_MAX)
    _check_text(body)
    exchange, size = await make(body, context_of(request)), len(body)
    del body
    images = next((ask.images for ask in exchange.parsed.asks), None) or {}
    if images or exchange.recalled_bytes > FREE_BYTES:
        base64_bytes = sum(map(len, images.values())) * 4 // 3
        text_bytes = max(0, size + exchange.recalled_bytes - base64_bytes)
        cost = cost_bytes(text_bytes, base64_bytes, len(images))
        # The images of a stored response are in memory by now, with no reservation to wait on.
        await reserve(request.scope, cost, wait=base64_bytes <= size + FREE_BYTES)
    return exchange


def _check_text(body: bytes) -> None:
    """Limit the body's text, since parsing can take many times its size. Raises HTTPException."""
    if (excess := len(body) - BODY_BYTES_MAX) <= 0:
        return
    images = islice(IMAGE_DATA.finditer(body), ATTACHMENTS_MAX)
    if excess > sum(found.end() - found.start() for found in images):
        raise HTTPException(413, f"the body is larger than {BODY_BYTES_MAX} bytes without images")


async def disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass
