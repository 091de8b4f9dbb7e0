"""The two ends of the data path in tests: a server that multiplies, and who calls it."""

import numpy as np

from coeld.datapath import frames
from coeld.datapath.frames import SpanCall
from coeld.datapath.spent import EXACT
from coeld.errors import PeerRefused
from coeld.ids import NodeId
from coeld.peers.client import PeerPool
from coeld.peers.server import Introduction, PeerServer

HIDDEN = 8
SERVER, CALLER = NodeId("5" * 16), NodeId("c" * 16)
X = np.arange(2 * HIDDEN, dtype=np.float32).reshape(2, HIDDEN)


class Multiplying:
    """A span from layer n on multiplies rows by 2 (n + 1)."""

    def span(self, asked: SpanCall, x):
        if asked.first == 9:
            raise PeerRefused("layer 9 is not here")
        return x * (asked.first + 1) * 2

    def free(self, number: int) -> None: ...

    def close(self) -> None: ...


def introduction(node: NodeId, model: str = "m", swarm: str = "s") -> Introduction:
    return Introduction(swarm, model, node)


def span_frame(x=X, call_id: int = 1) -> bytes:
    return b"".join(frames.pack_span(call_id, SpanCall(1, 0, 1, 2, len(x)), x))


def begin(pool: PeerPool, address, layer=0, x=X, node=SERVER, errors=EXACT, line=0):
    """A call for one layer."""
    return pool.span(node, address, SpanCall(1, 0, layer, layer + 1, len(x)), x, errors, line)


def ask(pool: PeerPool, server: PeerServer, layer: int = 1, **how):
    return pool.result(begin(pool, (server.host, server.port), layer, **how))
