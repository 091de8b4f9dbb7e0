"""A coordinator's frames wait for the ACK of earlier ones, and none is lost meanwhile."""

import asyncio
import socket

import pytest

from coeld.agent.forwarding import frame_writer
from coeld.agent.forwarding.frame_writer import FrameWriter, tokens_interval_s
from coeld.agent.forwarding.protocol import encode_frame
from coeld.wire.requests import TokensSent

FRAMES = [[TokensSent((token,))] for token in range(3)]


@pytest.fixture
def ends():
    """Yield a connection whose sender has unacknowledged bytes, until the other end reads them."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        sender.setblocking(False)
        yield sender, receiver, sender.send(bytes(32 << 20))


def test_frames_wait_for_the_ack_and_then_go_together(ends, monkeypatch) -> None:
    sender, receiver, unread = ends
    monkeypatch.setattr(frame_writer, "QUEUED_BYTES_MAX", len(encode_frame(FRAMES[0])))

    async def main() -> None:
        written = asyncio.Queue()
        writer = FrameWriter(sender, written.put)
        running = asyncio.create_task(writer.run(silence_s=60, interval_s=0))
        await writer.put(FRAMES[0])
        await writer.put(FRAMES[1])
        third = asyncio.create_task(writer.put(FRAMES[2]))
        await asyncio.sleep(0)
        assert (written.empty(), third.done()) == (True, False)
        receiver.recv(unread, socket.MSG_WAITALL)
        assert await written.get() == encode_frame(FRAMES[0]) + encode_frame(FRAMES[1])
        assert await written.get() == encode_frame(FRAMES[2])
        running.cancel()

    asyncio.run(asyncio.wait_for(main(), 20))
    assert sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"reno")


def test_tokens_after_the_first_go_together_and_the_first_waits_for_no_beat(ends) -> None:
    sender, receiver, unread = ends
    receiver.recv(unread, socket.MSG_WAITALL)

    async def main() -> None:
        written = asyncio.Queue()
        writer = FrameWriter(sender, written.put)
        running = asyncio.create_task(writer.run(silence_s=60, interval_s=3600))
        for frame in [], FRAMES[0]:
            await writer.put(frame)
            assert await written.get() == encode_frame(frame)
        for frame in FRAMES[1:]:
            await writer.put(frame)
            await asyncio.sleep(0)
        assert written.empty()
        assert writer.queued == encode_frame(FRAMES[1]) + encode_frame(FRAMES[2])
        running.cancel()

    asyncio.run(asyncio.wait_for(main(), 20))


def test_the_writes_to_an_entry_grow_little_with_its_streams_and_never_miss_a_beat() -> None:
    writes_per_s = [streams / tokens_interval_s(streams, 1.0) for streams in (1, 2, 4, 10, 12)]
    assert writes_per_s == pytest.approx([20, 40, 40, 40, 48])
    assert tokens_interval_s(64, deadline_s=60.0) == 0.25
    assert tokens_interval_s(64, deadline_s=0.1) == 0.025
