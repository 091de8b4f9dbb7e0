"""A coordinator cancels an answer whose entry is cut off, but waits for one that reads slowly."""

import asyncio
import socket
from contextlib import ExitStack

import pytest

from coeld.agent.api.coordinating import _FramesResponse
from coeld.agent.forwarding.frame_writer import INTERVAL_S_MIN
from coeld.agent.forwarding.protocol import encode_frame
from coeld.wire.requests import TokensSent
from lab.network import PROFILES, Lab, missing

REASON = missing()
pytestmark = pytest.mark.skipif(REASON is not None, reason=REASON or "")

FRAME = [TokensSent((7,))]
SILENCE_S = 1.0
TIMEOUT_S = 60


def connected(lab: Lab, entry: str, stack: ExitStack) -> tuple[socket.socket, socket.socket]:
    """Returns the coordinator's end, and the entry's."""
    with lab.inside("coordinator"), socket.create_server(("", 0)) as listener:
        address = lab.addresses["coordinator"], listener.getsockname()[1]
        theirs = stack.enter_context(lab.socket(entry, socket.SOCK_STREAM))
        theirs.connect(address)
        ours = stack.enter_context(listener.accept()[0])
    ours.setblocking(False)
    theirs.setblocking(False)
    return ours, theirs


async def answer_endlessly(sock: socket.socket) -> None:
    async def answer(send) -> None:
        while True:
            await send(FRAME)
            await asyncio.sleep(0.01)

    async def send_message(message) -> None:
        await asyncio.get_running_loop().sock_sendall(sock, message.get("body", b""))

    response = _FramesResponse(answer, SILENCE_S, INTERVAL_S_MIN)
    await response({"state": {"socket": sock}}, None, send_message)


def test_only_the_answer_for_the_entry_that_is_cut_off_ends() -> None:
    async def main() -> None:
        to_slow.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        unread = to_slow.send(bytes(32 << 20))  # more than the entry's window
        slow = asyncio.create_task(answer_endlessly(to_slow))
        lab.cut("coordinator", "cut")
        await answer_endlessly(to_cut)
        received, loop = bytearray(), asyncio.get_running_loop()
        while len(received) < unread + len(encode_frame(FRAME)):
            received += await loop.sock_recv(at_slow, 1 << 20)
        assert received[unread:].startswith(encode_frame(FRAME))
        assert not slow.done()
        slow.cancel()

    with Lab(["coordinator", "cut", "slow"], PROFILES["lan"]) as lab, ExitStack() as stack:
        to_cut, _at_cut = connected(lab, "cut", stack)
        to_slow, at_slow = connected(lab, "slow", stack)
        asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
