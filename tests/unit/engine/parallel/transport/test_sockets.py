"""Connections whose first packet gets lost: a listener whose queue is full drops it, as bad links
do. The kernel alone would try again after a second."""

import math
import select
import socket
import time

import pytest

from coeld.engine.parallel.transport import sockets
from coeld.engine.parallel.transport.connection import Connection
from coeld.engine.parallel.transport.frames import MAGIC
from coeld.engine.parallel.transport.peer import Peer
from coeld.host import retransmission
from lab.engines.span_devices import LOTS, A, B, following, table
from lab.waiting import WAIT_S, until
from tests.harness.peer_ends import CALLER, SERVER, Crowd, introduction

KERNEL_S = 1.0


@pytest.fixture
def crowd():
    made = Crowd()
    yield made
    made.listener.close()


def test_a_call_does_not_wait_for_the_kernel_to_connect_again(crowd) -> None:
    assert sockets.DIAL_S * sockets.DIALS_MAX == KERNEL_S, "the attempts fill the kernel's pause"
    connection = Peer(SERVER, crowd.address, introduction(CALLER))
    first = connection.sock
    assert connection._redial_at_s <= time.monotonic() + sockets.DIAL_S
    connection._redial_at_s = 0.0
    connection.pump()
    assert connection.sock is not first
    crowd.free()
    until(lambda: (connection.pump(), select.select([crowd.listener], [], [], 0)[0])[1])
    with crowd.listener.accept()[0] as accepted:
        connection.pump()
        assert accepted.recv(len(MAGIC)) == MAGIC
        sock, connection._redial_at_s = connection.sock, 0.0
        connection.pump()
        assert (connection.sock, connection.connected) == (sock, True)
    connection.close()


def attempt(connection: Peer) -> socket.socket:
    """Lets the next attempt be due at once, and no further one. Returns the newest."""
    connection._redial_at_s = 0.0
    connection.pump()
    connection._redial_at_s = math.inf
    return connection.sock


def test_an_earlier_attempt_that_connects_is_used_and_the_others_are_closed(crowd) -> None:
    never = Crowd()
    with never.listener, Peer(SERVER, crowd.address, introduction(CALLER)) as connection:
        first, connection.address = connection.sock, never.address
        later = [attempt(connection), attempt(connection)]
        crowd.free()
        assert sockets.arrives(first, WAIT_S, select.POLLOUT)
        connection.pump()
        assert (connection.sock, connection.connected) == (first, True)
        assert [each.fileno() for each in later] == [-1, -1]
        connection.queue([bytes(sockets.SMALL_BYTES + 1)])
        assert control(first) == control(crowd.listener)
        with crowd.listener.accept()[0] as accepted:
            assert accepted.recv(len(MAGIC)) == MAGIC
        never.free()


def test_only_the_newest_attempts_stay_open_and_they_end_with_the_connection(crowd) -> None:
    with Peer(SERVER, crowd.address, introduction(CALLER)) as connection:
        made = [connection.sock, *(attempt(connection) for _ in range(2 * sockets.DIALS_MAX))]
        still_open = [each for each in made if each.fileno() >= 0]
        assert still_open == made[-sockets.DIALS_MAX :]
        assert {control(each) for each in still_open} == {b"reno"}, "the HELLO is a small frame"
    assert {each.fileno() for each in made} == {-1}
    crowd.free()


def test_a_kernel_that_cannot_be_told_to_send_again_sooner_will_do() -> None:
    unknown = {(socket.IPPROTO_TCP, option) for option, _value in retransmission.LOSSES}
    reported: set[tuple[int, int]] = set()

    class OldKernel:
        def setsockopt(self, level: int, option: int, _value: int) -> None:
            if (level, option) in unknown:
                raise OSError(92, "Protocol not available")
            reported.add((level, option))

    sockets.prepare(OldKernel())
    assert reported == {(level, option) for level, option, _value in sockets.OPTIONS}


def test_a_group_retransmits_sooner_and_every_connection_caps_its_backoff(device) -> None:
    def timers(connection: Connection) -> list[int]:
        options = retransmission.TCP_RTO_MIN_US, retransmission.TCP_RTO_MAX_MS
        return [connection.sock.getsockopt(socket.IPPROTO_TCP, option) for option in options]

    with socket.socket() as probe:
        try:
            probe.setsockopt(socket.IPPROTO_TCP, retransmission.TCP_RTO_MIN_US, 8000)
        except OSError:
            pytest.skip("this kernel cannot set such a retransmission timeout")
    devices = [device(A, lots=LOTS[::2]), device(B, lots=LOTS[1::2])]
    following(devices, table(devices))
    asked = devices[0]
    asked.until(asked.submit(), 1)
    (stage,) = asked.scheduler.pipeline.stages
    control_min_us, control_max_ms = timers(*stage._others)
    sums_min_us, sums_max_ms = timers(*stage._mesh.channels[0]._links)
    asked.finish()
    assert sums_min_us < control_min_us
    assert sums_max_ms == control_max_ms == 1000


def test_small_frames_are_sent_under_reno_and_large_ones_as_the_system_has_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = Connection(socket.create_connection(listener.getsockname()))
        other = listener.accept()[0]
        usual, found = control(other), []
        for size in (1, sockets.SMALL_BYTES, sockets.SMALL_BYTES + 1, 1):
            connection.send([bytes(size)], 1.0)
            found.append(control(connection.sock))
        assert found == [b"reno", b"reno", usual, b"reno"]
        connection.close()
        other.close()


def control(sock: socket.socket) -> bytes:
    """The congestion control's name."""
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


@pytest.mark.parametrize("host", ["a..b", "x" * 64, "localhost", "", "1.2.3", "fe80::1::2"])
def test_what_is_no_address_is_not_asked_of_a_name_service(host: str) -> None:
    with pytest.raises(OSError, match="illegal IP address"):
        sockets.dial((host, 9))
