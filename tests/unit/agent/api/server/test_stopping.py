"""The server stops while a connection arrives, as when a device joins or leaves a swarm."""

import asyncio
import socket

import pytest
import uvloop
from starlette.responses import Response

from coeld.agent.api.server.sockets import open_unix, serve
from coeld.agent.support.tasks import cancel_and_wait


@pytest.mark.parametrize("turns", range(-6, 6))
def test_a_request_that_was_read_is_answered_whenever_the_server_stops(tmp_path, caplog, turns):
    """The client sends so many turns of the loop before the stop, or after it if negative."""
    path, handlers = tmp_path / "s", []

    async def app(scope, receive, send):
        handlers.append(asyncio.current_task())
        await Response()(scope, receive, send)

    def ask(client):
        client.connect(str(path))
        client.sendall(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")

    async def scene():
        server = asyncio.create_task(serve(app, [open_unix(path)]))
        with socket.socket(socket.AF_UNIX) as first, socket.socket(socket.AF_UNIX) as second:
            ask(first)
            await asyncio.to_thread(first.recv, 1000)
            earlier, later = [lambda: ask(second), server.cancel][:: 1 if turns >= 0 else -1]
            earlier()
            for _ in range(abs(turns)):
                await asyncio.sleep(0)
            later()
            await asyncio.wait([server])
            await cancel_and_wait(handlers)
            assert len(handlers) == 1 or second.recv(1000).startswith(b"HTTP/1.1 200")

    uvloop.run(scene())
    assert not caplog.records
