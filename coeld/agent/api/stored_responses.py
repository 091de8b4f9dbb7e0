"""Lets any member continue, read or delete a response that a running member has stored.

A response's id ends with the id of the device that has it. Other members ask that device each time
and keep no copy, so a deleted response is gone everywhere. A response belongs to the API key of its
request. For any other key it does not exist, and requests without a key count as one client.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec import Struct
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api.answering import Answering, RequestContext, body_of, context_of
from coeld.agent.api.large_bodies import parse_body
from coeld.agent.api.openai.request import json_object, read
from coeld.agent.api.openai.responses import Responses, references
from coeld.agent.api.openai.responses_answer import response_id
from coeld.agent.api.openai.responses_store import STORED_BYTES_MAX, Conversations, Excerpt
from coeld.agent.api.server.body_budget import cost_bytes
from coeld.agent.api.server.keys import Keys
from coeld.agent.support.http_client import IDLE_S, HttpConnection, HttpPeer
from coeld.errors import BadRequest, CoeldError, FetchFailed, Unavailable
from coeld.ids import NodeId

PATH: Final = "/stored-responses"
CALLS_MAX: Final = 4
"""This many calls to one member run at once, so that it does not take a batch for a flood."""
EXCERPT_BYTES_MAX: Final = 3 * STORED_BYTES_MAX
"""This leaves room for a conversation, items and their ids."""


class ExcerptQuery(Struct):
    """Names the ids that are wanted for the fields of an `Excerpt`."""

    sender: NodeId
    tenant: int
    conversation: str = ""
    items: list[str] = []
    response: str = ""
    delete: bool = False
    """The response is deleted afterwards."""


class StoredResponses:
    """Serves /v1/responses. `peers` lists the other present members."""

    def __init__(self, me: NodeId, peers: Callable[[], Iterable[HttpPeer]], keys: Keys) -> None:
        self._me, self._peers, self._keys = me, peers, keys
        self._conversations = Conversations(me)
        self._calls = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(CALLS_MAX))

    def routes(self, answering: Answering) -> list[Route]:
        return [
            answering.at_async("/v1/responses", self._exchange),
            Route("/v1/responses/{id}", self._response, methods=["GET", "DELETE"]),
        ]

    async def _exchange(self, body: bytes, context: RequestContext) -> Responses:
        fields, fetched = await parse_body(len(body), json_object, body), Excerpt()
        previous, items = await parse_body(len(body), references, fields)
        own = self._conversations.of(context.tenant)
        if not (previous or items):  # nothing stored is read
            return await parse_body(len(body), Responses, own, fields)
        queries = defaultdict[str, ExcerptQuery](lambda: ExcerptQuery(self._me, context.tenant))
        if previous:
            queries[self._holder(previous)].conversation = previous
        for item in items:
            queries[self._holder(response_id(item))].items.append(item)
        for peer in [*self._peers()] if queries else ():
            if query := queries.get(str(peer.node)):
                fetched.add(await self._fetch(peer, query, context, fetched.size_bytes))
        return Responses(own, fields, fetched)

    async def _response(self, request: Request) -> Response:
        ident, context = request.path_params["id"], context_of(request)
        query = ExcerptQuery(
            self._me, context.tenant, response=ident, delete=request.method == "DELETE"
        )
        peer = next((one for one in self._peers() if one.node == self._holder(ident)), None)
        found = await self._fetch(peer, query, context) if peer else self._excerpt(query)
        if found.response is None:
            why = "a device keeps a response for the same API key, until it stops or needs room"
            raise HTTPException(404, f"this response is not stored here or on a member: {why}")
        if query.delete:
            return JSONResponse({"id": ident, "object": "response", "deleted": True})
        if request.query_params.get("stream") == "true":
            raise BadRequest("A stored response cannot be streamed: leave stream out.", "stream")
        return JSONResponse(found.response)

    def _holder(self, ident: str) -> str:
        return ident[-len(self._me) :]

    async def _fetch(
        self, peer: HttpPeer, query: ExcerptQuery, context: RequestContext, held_bytes: int = 0
    ) -> Excerpt:
        """The request has fetched `held_bytes` from other members. Raises Unavailable."""
        async with self._calls[str(peer.node)]:
            if all(one.node != peer.node for one in self._peers()):
                return Excerpt()  # it has left while this call waited
            data, body = bytearray(), msgspec.json.encode(query)
            try:
                with contextlib.closing(HttpConnection(peer)) as connection:
                    async with asyncio.timeout(IDLE_S):
                        await connection.request(PATH, EXCERPT_BYTES_MAX, body=body)
                    while piece := await connection.read():
                        data += piece
                        await context.reserve_answer(cost_bytes(held_bytes + len(data)), True)
                found = msgspec.json.decode(data, type=Excerpt)
            except (OSError, FetchFailed, msgspec.DecodeError) as exc:
                raise Unavailable(
                    f"{peer} has stored this response, but did not send it: "
                    f"{str(exc) or 'no answer'}. Ask again, or send the whole conversation."
                ) from exc
        found.size_bytes = len(data)
        return found

    @property
    def for_devices(self) -> Route:
        """Return the route for the port for weights. No web page can send a PUT there."""
        return Route(PATH, self._serve, methods=["PUT"])

    async def _serve(self, request: Request) -> Response:
        try:
            query = read(await body_of(request), ExcerptQuery)
        except (CoeldError, ClientDisconnect) as exc:
            return Response(status_code=503 if isinstance(exc, Unavailable) else 400)
        if all(peer.node != query.sender for peer in self._peers()):
            return Response(status_code=403)  # which also closes this route on a lone device
        may_read = query.tenant in self._keys.tenants
        return Response(msgspec.json.encode(self._excerpt(query) if may_read else Excerpt()))

    def _excerpt(self, query: ExcerptQuery) -> Excerpt:
        stored = self._conversations.of(query.tenant)
        found = Excerpt(response=stored.response(query.response))
        found.items = {ident: item for ident in query.items if (item := stored.item(ident))}
        if stored.response(query.conversation):
            found.conversation = stored.before(query.conversation)
        if query.delete and found.response:
            stored.delete(query.response)
        return found
