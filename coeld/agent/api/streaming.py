"""Streams a response with keep-alives, because clients and proxies give up on a silent one."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from starlette.responses import StreamingResponse
from starlette.types import Message, Send

from coeld.agent.api.exchange import Exchange
from coeld.agent.support.tasks import run_until

ALIVE_S: Final = 3.0
"""A stream is never silent for longer, so that a client can tell a dead device within 10 s."""
STREAMED: Final = {"Cache-Control": "no-cache", "X-Accel-Buffering": "no"}


class KeepAliveResponse(StreamingResponse):
    """A timer sends the keep-alives, so they do not depend on what the answer waits for."""

    def __init__(self, chunks: AsyncIterator[bytes], exchange: Exchange) -> None:
        super().__init__(chunks, 200, STREAMED, exchange.media_type)
        self._exchange = exchange

    async def stream_response(self, send: Send) -> None:
        clock, sending = asyncio.get_running_loop().time, asyncio.Lock()
        due_s, ended = clock() + ALIVE_S, False

        async def send_in_order(message: Message) -> None:
            nonlocal due_s, ended
            async with sending:
                await send(message)
            due_s, ended = clock() + ALIVE_S, not message.get("more_body", True)

        async def keep_alive() -> None:
            while not ended:
                if sending.locked():  # the client reads slowly
                    await asyncio.sleep(ALIVE_S)
                elif (left_s := due_s - clock()) > 0:
                    await asyncio.sleep(left_s)
                else:
                    chunk = {"body": self._exchange.alive(), "more_body": True}
                    await send_in_order({"type": "http.response.body", **chunk})

        await run_until(keep_alive(), super().stream_response(send_in_order))
