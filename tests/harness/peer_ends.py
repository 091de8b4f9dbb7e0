"""The two ends of a connection between engines: a server that multiplies, and who calls it."""

import select
import socket

import numpy as np

from coeld.engine.model.batch import Batch, Segment
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.parallel.transport.server import PeerServer
from coeld.errors import PeerRefused
from coeld.ids import ModelHash, NodeId
from coeld.wire.routes import RouteTable
from lab import SWARM

HIDDEN = 8
SERVER, CALLER = NodeId("5" * 16), NodeId("c" * 16)
X = np.arange(2 * HIDDEN, dtype=np.float32).reshape(2, HIDDEN)


class Multiplying:
    """Multiplies hidden states by the number of their sequence."""

    def __init__(self, _connection=None) -> None: ...

    def handle(self, request):
        if not isinstance(request, frames.Forward):
            return frames.PeerReply()
        if (factor := request.batch.segments[0].sequence) == 9:
            raise PeerRefused("sequence 9 is not here")
        x = np.frombuffer(request.hidden.data, np.float32).reshape(request.hidden.rows, -1)
        return frames.PeerReply(output=frames.pack_rows(x * factor))

    def close(self) -> None: ...


def introduction(node: NodeId, model: str = "m", swarm: str = SWARM, **more) -> Introduction:
    return Introduction(swarm, model, node, **more)


def forward(x=X, factor: int = 4) -> frames.Forward:
    return frames.Forward(Batch([Segment(factor, 0, [1] * len(x), 0)]), frames.pack_rows(x))


def forward_frame(x=X, factor: int = 4) -> bytes:
    return b"".join(frames.pack_message(forward(x, factor)))


def connect(peers: Peers, address, node=SERVER):
    peers.board.pin(RouteTable(ModelHash("m"), None, {node: address}))
    return peers.connect([node])[0]


def call(peers: Peers, peer, x=X, factor: int = 4):
    peer.ask(forward(x, factor), x.nbytes)
    return frames.unpack_rows(peers.replies([peer])[0].output, *x.shape)


def ask(peers: Peers, server: PeerServer, node=SERVER):
    """X times 4, over a new connection."""
    with connect(peers, (server.host, server.port), node) as peer:
        return call(peers, peer)


class Crowd:
    """A listener that takes no more connections until it is freed."""

    def __init__(self) -> None:
        self.listener = socket.socket()
        self.listener.bind(("127.0.0.1", 0))
        self.listener.listen(0)
        self.address = self.listener.getsockname()[:2]
        self.waiting: list[socket.socket] = []
        while True:
            sock = socket.socket()
            sock.setblocking(False)
            sock.connect_ex(self.address)
            if not select.select([], [sock], [], 0.1)[1]:
                sock.close()  # its packet was dropped
                return
            self.waiting.append(sock)

    def free(self) -> None:
        for sock in self.waiting:
            self.listener.accept()[0].close()
            sock.close()
