"""Real passes report how long they wait for a link, and leave out the peer's computing."""

import contextlib
import socket
import threading
import time
from itertools import count
from statistics import median

import pytest
from msgspec.structs import replace

from coeld.engine.parallel.transport.link_timer import (
    DECODE_ROWS,
    PROMPT_BYTES,
    PROMPT_ROWS,
    REPORT_S,
    LinkTimer,
    Waits,
)
from coeld.wire.ipc.node import LinkTimed
from lab.engines.layouts import Span
from lab.engines.span_devices import LAYERS, A, B, following, table

DELAY_US = 20_000
ROUTES = {True: [Span((A, B), 0, LAYERS)], False: [Span(A, 0, 1), Span(B, 1, LAYERS)]}


def test_each_kind_of_message_is_reported_as_a_mean_at_intervals() -> None:
    now_s, reports = 0.0, []
    timer = LinkTimer(lambda: now_s)
    timer.on_timed = reports.append
    timer.add(A, 1, Waits(2, 100, 10), is_all_reduce=True)
    timer.add(A, 1, Waits(1, 900, 5), is_all_reduce=True)
    timer.add(A, DECODE_ROWS, Waits(1, 10**6, 5), is_all_reduce=True)
    timer.add(A, PROMPT_ROWS, Waits(1, -7, 800), is_all_reduce=True)
    timer.add(A, DECODE_ROWS, Waits(1, 9000, PROMPT_BYTES), is_all_reduce=False)
    now_s = REPORT_S
    timer.add(A, 2, Waits(3, 300, 15), is_all_reduce=True)
    assert reports == [
        LinkTimed(A, True, False, 50, 5),
        LinkTimed(A, True, True, 0, 800),
        LinkTimed(A, False, True, 9000, PROMPT_BYTES),
        LinkTimed(A, True, False, 300, 5),
    ]


@contextlib.contextmanager
def delayed(address):
    """Yield an address from which all bytes reach `address` late, in both directions."""

    def copy(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError), source:
            while data := source.recv(1 << 20):
                time.sleep(DELAY_US / 1e6)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                ends = listener.accept()[0], socket.create_connection(address)
                for end, other in ends, ends[::-1]:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=copy, args=(end, other), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()
        listener.shutdown(socket.SHUT_RDWR)


def waits_us(a, is_group: bool) -> list[int]:
    reports = []
    a.peers.link_timer = LinkTimer(count(step=REPORT_S).__next__)
    a.peers.link_timer.on_timed = reports.append
    a.answer(8)
    assert {(each.node, each.is_all_reduce) for each in reports} == {(B, is_group)}
    assert all(each.carried_bytes for each in reports)
    return [each.wait_us for each in reports]


@pytest.mark.parametrize("is_group", [True, False])
def test_a_slow_link_shows_and_a_slow_peer_does_not(device, is_group, monkeypatch) -> None:
    a, b = devices = device(A), device(B)
    routes = table(devices, ROUTES[is_group])
    with delayed(routes.addresses[B]) as address:
        following(devices, replace(routes, addresses={**routes.addresses, B: address}))
        slow_link_us = median(waits_us(a, is_group))
        a.close()
    assert slow_link_us > (0.6 if is_group else 2) * DELAY_US

    a, forward = device(A), b.model.runner.forward

    def slow_forward(*arguments):
        time.sleep(2 * LAYERS * DELAY_US / 1e6)
        return forward(*arguments)

    monkeypatch.setattr(b.model.runner, "forward", slow_forward)
    following([a, b], table([a, b], ROUTES[is_group]))
    assert median(waits_us(a, is_group)) < slow_link_us / 2
