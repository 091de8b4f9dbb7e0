"""Streams a response with keep-alives, because clients and proxies give up on a silent one."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from starlette.responses import StreamingResponse
from starlette.types import Send

from coeld.agent.api.exchange import Exchange
from coeld.agent.support.tasks import run_until

ALIVE_S: Final = 3.0
"""A stream is never silent for longer, so that a client can tell a dead device within 10 s."""
STREAMED: Final = {"Cache-Control": "no-cache", "X-Accel-Buffering": "no"}

SendChunk = Callable[[bytes], Awaitable[None]]


class KeepAliveResponse(StreamingResponse):
    """A timer sends the keep-alives, so they do not depend on what the answer waits for."""

    def __init__(self, write: Callable[[SendChunk], Awaitable[None]], exchange: Exchange) -> None:
        """`write` sends the body, chunk by chunk."""
        super().__init__((), 200, STREAMED, exchange.media_type)
        self._write, self._exchange = write, exchange

    async def stream_response(self, send: Send) -> None:
        clock, sending = asyncio.get_running_loop().time, asyncio.Lock()
        due_s, ended = clock() + ALIVE_S, False

        async def send_chunk(chunk: bytes, is_last: bool = False) -> None:
            nonlocal due_s, ended
            async with sending:
                await send({"type": "http.response.body", "body": chunk, "more_body": not is_last})
            due_s, ended = clock() + ALIVE_S, is_last

        async def write() -> None:
            await self._write(send_chunk)
            await send_chunk(b"", is_last=True)

        async def keep_alive() -> None:
            while not ended:
                if sending.locked():  # the client reads slowly
                    await asyncio.sleep(ALIVE_S)
                elif (left_s := due_s - clock()) > 0:
                    await asyncio.sleep(left_s)
                else:
                    await send_chunk(self._exchange.alive())

        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        await run_until(keep_alive(), write())
