"""Opens TCP connections on the agent's event loop; see coeld.host.tcp for the addresses."""

import asyncio
import contextlib
import socket

from coeld.host.tcp import ATTEMPTS_S, Address, begin_connect, check_connected


async def connect(address: Address) -> socket.socket:
    """Return a connected, non-blocking socket. Raises OSError."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    finished: list[socket.socket] = []

    def finish(sock: socket.socket) -> None:
        loop.remove_writer(sock.fileno())
        finished.append(sock)
        ready.set()

    with contextlib.ExitStack() as attempts:
        for wait_s in ATTEMPTS_S:
            sock = attempts.enter_context(begin_connect(address))
            loop.add_writer(sock.fileno(), finish, sock)
            attempts.callback(loop.remove_writer, sock.fileno())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await ready.wait()
            if finished:
                check_connected(finished[0])
                return finished[0].dup()
    raise TimeoutError("no answer")


async def open_stream(
    address: Address, limit: int = 1 << 16
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Like `asyncio.open_connection`, but also for "ip%adapter", whose adapter uvloop drops."""
    if "%" in address[0]:
        return await asyncio.open_connection(sock=await connect(address), limit=limit)
    return await asyncio.open_connection(*address, limit=limit)
