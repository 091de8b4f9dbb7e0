"""Serves /gossip and /auction to whoever may read /status. Neither asks another device."""

import asyncio
from contextlib import aclosing

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from coeld.agent.api.streaming import STREAMED
from coeld.agent.bus.feed import GossipFeed
from coeld.agent.catalogue.models import Models
from coeld.agent.support.node_watch import NodeWatch
from coeld.errors import NoModel
from coeld.swarm.auction_status import describe_auction


class _GossipResponse(StreamingResponse):
    """Stops reading the feed as soon as the client has gone. Heartbeats keep the stream alive."""

    def __init__(self, feed: GossipFeed) -> None:
        self._lines = feed.follow()
        super().__init__(self._lines, 200, STREAMED, "application/x-ndjson")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._lines):
            await super().__call__(scope, receive, send)


def routes(node: NodeWatch, models: Models, feed: GossipFeed) -> list[Route]:
    async def gossip(_: Request) -> Response:
        return _GossipResponse(feed)

    async def auction(request: Request) -> Response:
        wanted = request.query_params.get("model")
        name = (await models.describe(wanted)).name if wanted else ""
        client = models.client(name) if name else models.shown
        slot = node.view.slots[client.index] if client else None
        if slot is None or slot.placement is None or (swarm := slot.swarm) is None:
            closed = f"{name} is not open" if name else "no model is open"
            raise NoModel(
                f"{closed} on this device, so there is no auction to show. A chat request opens a "
                "model, and `coeld status` says if one is still starting."
            )
        status = describe_auction(slot.placement, swarm, asyncio.get_running_loop().time())
        return Response(msgspec.json.encode(status), media_type="application/json")

    return [Route("/gossip", gossip), Route("/auction", auction)]
