"""A path that dies in mid-answer: real engines, one of them behind a proxy that stops passing."""

import contextlib
import selectors
import socket
import threading

import pytest

from coeld.wire.routes import ChosenPath
from lab.engines.layouts import Span
from lab.engines.span_devices import CHAIN, LAYERS, TOKENS, A, B, C, routed

GROUP = [Span((A, B, C), 0, LAYERS)]


class Cable:
    """Passes connections on to an address. Once it is pulled, they stay open and silent."""

    def __init__(self, target: tuple[str, int]) -> None:
        self._target, self._opened = target, contextlib.ExitStack()
        self._listener = self._opened.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.address = self._listener.getsockname()
        self._pulled = threading.Event()
        self._thread = threading.Thread(target=self._pass_on, daemon=True)
        self._thread.start()

    def _pass_on(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            while not self._pulled.is_set():
                for key, _events in selector.select(0.01):
                    if key.data is None:
                        ends = self._listener.accept()[0], socket.create_connection(self._target)
                        for one, other in (ends, ends[::-1]):
                            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                            self._opened.enter_context(one)
                            selector.register(one, selectors.EVENT_READ, other)
                    elif data := key.fileobj.recv(1 << 16):
                        key.data.sendall(data)
                    else:
                        selector.unregister(key.fileobj)

    def pull(self) -> None:
        self._pulled.set()
        self._thread.join()

    def close(self) -> None:
        self.pull()
        self._opened.close()


@pytest.mark.parametrize(
    ("route", "caller"),
    [(CHAIN, 0), (GROUP, 0), (GROUP, 1)],
    ids=["to a stage", "from the leader", "between two other ranks"],
)
def test_the_answer_goes_on_over_the_next_path_and_nobody_is_blamed(
    device, expected, route, caller: int
) -> None:
    devices = routed([device(node) for node in (A, B, C)], route)
    asked, near, far = devices[0], devices[caller], devices[2]

    def switch(node) -> None:
        """What the agents at both ends do about a doubt."""
        if node == C:
            near.peers.paths.update({C: ChosenPath(None, 2)})
            far.peers.paths.update({near.node: ChosenPath(None, 2)})

    with contextlib.closing(Cable((far.server.host, far.server.port))) as cable:
        near.peers.paths.update({C: ChosenPath(cable.address, 1)})
        request = asked.until(asked.submit(), TOKENS // 2)
        cable.pull()
        near.peers.paths.doubt = switch
        asked.finish()
    assert (request.listener.tokens, len(request.stalls.durations_s)) == (expected, 1)
    assert not asked.scheduler.router.avoided
    assert not [failed for each in devices for failed in each.failed]


def test_a_peer_without_a_route_is_reached_through_a_third_device(device, expected) -> None:
    asked, *_ = routed([device(node) for node in (A, B, C)], CHAIN)
    asked.peers.paths.update({C: ChosenPath(("10.0.0.3%no-such-adapter", 1884), 1)})
    assert asked.answer() == expected
    assert C in asked.calls()
    assert not asked.failed
