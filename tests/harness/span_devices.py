"""Engines' data paths without their processes, on a tiny model and real sockets, in one thread."""

import threading
import time
from dataclasses import replace

from coeld.datapath.frames import SpanCall
from coeld.datapath.request import Request
from coeld.engine.measure import Silent
from coeld.engine.open_model import OpenModel
from coeld.ids import Lot, NodeId
from coeld.peers.client import PeerPool
from coeld.peers.server import Introduction, PeerServer
from coeld.routes import Group, RouteTable

A, B, C = (NodeId(letter * 16) for letter in "abc")
LAYERS, EXPERTS = 3, 8
LOTS = [Lot(layer, expert) for layer in range(LAYERS) for expert in range(EXPERTS)]
PROMPT, TOKENS = list(range(5, 14)), 20
DEADLINE_S = 60


class Device:
    """An engine's data path without its process."""

    def __init__(
        self, manifest, store, node: NodeId, lots=LOTS, guests_max: int = 4, context: int = 256,
        call_deadline_s: float = 1.0,
    ) -> None:  # fmt: skip
        self.node = node
        self.pool = PeerPool(Introduction("s", manifest.hash, node), call_deadline_s)
        self.failed: list[NodeId] = []
        self.model = OpenModel(
            manifest, store, me=node, peers=self.pool, context_tokens=context, patience_s=2.0,
            guests_max=guests_max, on_failure=lambda node, _error: self.failed.append(node),
        )  # fmt: skip
        self.model.experts.load(lots)
        self.server = PeerServer("127.0.0.1", 0)
        self.server.serve(
            Introduction("s", manifest.hash, node), manifest.shape.hidden, self.model.welcome
        )

    def follow(self, table: RouteTable) -> None:
        self.model.follow(table)

    def submit(self, tokens: int = TOKENS, prompt=PROMPT) -> Silent:
        listener = Silent()
        self.model.scheduler.submit(Request("r", prompt, tokens, listener))
        return listener

    def answer(self, tokens: int = TOKENS, prompt=PROMPT) -> list[int]:
        listener = self.submit(tokens, prompt)
        self.finish()
        return listener.tokens

    def finish(self) -> None:
        while self.model.scheduler.active:
            self.model.scheduler.turn()

    def close(self) -> None:
        self.model.decoder.lane.close()
        self.server.close()
        self.pool.close()


class Gate:
    """Holds a device's spans back, or lets so many through."""

    def __init__(self, device: Device, monkeypatch) -> None:
        self.asked: list[SpanCall] = []
        self.came, self.open = threading.Semaphore(0), threading.Semaphore(0)
        welcome = device.model.welcome

        def gated():
            host = welcome()
            span = host.span

            def held(asked: SpanCall, x):
                self.asked.append(asked)
                self.came.release()
                assert self.open.acquire(timeout=DEADLINE_S)
                return span(asked, x)

            host.span = held
            return host

        monkeypatch.setattr(device.server, "_welcome", gated)

    def let(self, count: int = 1 << 20) -> None:
        self.open.release(count)


def table(devices, route=(), spans=(), epoch=1) -> RouteTable:
    lots = devices[0].model.manifest.demand().lots()
    owners = {lot: tuple(d.node for d in devices if lot in d.model.experts.lots) for lot in lots}
    addresses = {d.node: (d.server.host, d.server.port) for d in devices}
    model = devices[0].model.manifest.hash
    return RouteTable(model, epoch, owners, addresses, route=tuple(route), spans=tuple(spans))


def gathered(devices, works=None) -> None:
    """Have each device lead a group of all."""
    routes, seats = table(devices), [*zip(devices, works or [1] * len(devices), strict=True)]
    for at, each in enumerate(devices):
        ordered = [(one.node, work) for one, work in seats[at:] + seats[:at]]
        each.follow(replace(routes, group=Group(*zip(*ordered, strict=True))))


def forget(device: Device, request: Request, node: NodeId) -> None:
    """Have a peer lose a request's caches."""
    for cache in request.session.caches:
        if cache.span.device == node:
            device.pool.free(node, cache.number, request.session.line)


def guest_bytes_become(device: Device, wanted: int) -> bool:
    def held() -> int:
        return device.model.guests.bytes + device.model.conversations.bytes

    deadline = time.monotonic() + DEADLINE_S
    while held() != wanted and time.monotonic() < deadline:
        threading.Event().wait(0.005)
    return held() == wanted
