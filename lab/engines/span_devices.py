"""Engines without their processes, on a tiny model and real sockets, driven from one thread."""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import ClassVar
from weakref import WeakSet

from msgspec.structs import replace

from coeld.engine.core.request import Request
from coeld.engine.parallel.transport.board import RouteBoard
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.parallel.transport.server import PeerServer
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.engine.serving.open_model import OpenModel
from coeld.ids import Lot, NodeId
from coeld.wire.routes import RouteTable
from lab import SWARM
from lab.engines.clocks import ManualClock, pace
from lab.engines.layouts import Span, layout_of
from lab.waiting import until

A, B, C, D = (NodeId(letter * 16) for letter in "abcd")
LAYERS, EXPERTS = 3, 8
LOTS = [Lot(layer, expert) for layer in range(LAYERS) for expert in range(EXPERTS)]
LOW, HIGH = ([lot for lot in LOTS if lot.expert // 4 == half] for half in (0, 1))
PROMPT, TOKENS = list(range(5, 14)), 20
CHAIN = Span(A, 0, 1), Span(B, 1, 2), Span(C, 2, 3)
GROUP = (Span((A, B, C), 0, LAYERS),)
ROUTES = {
    "group": GROUP,
    "pipeline": CHAIN,
    "group led by another device": [Span(A, 0, 1), Span((B, C), 1, LAYERS)],
}
DEADLINE_S = 60


class Device:
    """An engine without its process, in virtual time: passes take as long as on small boards, and
    background work takes no time. Only the call deadline is real."""

    running: ClassVar[WeakSet["Device"]] = WeakSet()

    def __init__(
        self,
        manifest,
        store,
        node: NodeId,
        lots=LOTS,
        call_deadline_s: float = DEADLINE_S,
        **options,
    ) -> None:
        options.setdefault("clock", ManualClock())
        self.node, self.failed = node, []
        introduction = Introduction(SWARM, manifest.hash, node)
        self.peers = Peers(introduction, call_deadline_s, board=RouteBoard(ManualClock()))
        self.pongs, answered = Counter(), self.peers.health.ping_answered
        self.peers.health.ping_answered = lambda *hops: (self.pongs.update(hops), answered(*hops))
        self.model = OpenModel(
            manifest, store, peers=self.peers, patience_s=2.0,
            on_failure=lambda node, _error: self.failed.append(node), **options
        )  # fmt: skip
        self.model.experts.load(lots)
        self.scheduler = self.model.scheduler
        self.server = PeerServer("127.0.0.1", 0)
        self.server.serve(introduction, manifest.shape.residual_width, self.model.welcome)
        pace(self.model, self.model.board.clock)
        self.running.add(self)

    def follow(self, routes: RouteTable) -> None:
        self.model.follow(replace(routes, budget_bytes=self.model.offloader.budget_bytes))

    def submit(self, tokens: int = TOKENS, prompt=PROMPT, **fields) -> Request:
        request = Request("r", list(prompt), tokens, TokenCollector(), **fields)
        self.scheduler.submit(request)
        return request

    def ask(self, tokens: int = TOKENS, prompt=PROMPT, **fields) -> Request:
        request = self.submit(tokens, prompt, **fields)
        self.finish()
        return request

    def answer(self, tokens: int = TOKENS, prompt=PROMPT) -> list[int]:
        return self.ask(tokens, prompt).listener.tokens

    def until(self, request: Request, generated: int) -> Request:
        while request.generated < generated:
            self.scheduler.turn()
        return request

    def finish(self) -> None:
        while self.scheduler.active:
            self.scheduler.turn()

    def calls(self) -> dict[NodeId, int]:
        return {node: stats.calls for node, stats in self.peers.stats.items() if stats.calls}

    def close(self) -> None:
        self.running.discard(self)
        self.scheduler._go_idle()
        self.scheduler.rest(0.0)
        self.model.copier.close()
        self.model.fetcher.close()
        self.server.close()
        self.peers.close()
        if self.model.kv.disk:
            self.model.kv.disk.close(DEADLINE_S)


def table(devices, route=(), works=(), **fields) -> RouteTable:
    """As `layout_of`, from what the devices hold now."""
    manifest, held = devices[0].model.manifest, {d.node: d.model.experts.lots for d in devices}
    addresses = {d.node: (d.server.host, d.server.port) for d in devices}
    layout = layout_of(manifest.shape, held, route, works, **fields)
    return RouteTable(manifest.hash, layout, addresses)


def following(devices, routes: RouteTable) -> list[Device]:
    for each in devices:
        each.follow(routes)
    return devices


def routed(devices, route=(), **fields) -> list[Device]:
    """Have all follow one layout. Without a route, devices with the whole model answer alone."""
    replicas = () if route else tuple(each.node for each in devices)
    return following(devices, table(devices, route, replicas=replicas, **fields))


def gathered(devices, works=(), **fields) -> list[Device]:
    """Have all compute as one group, which the asked device leads."""
    return following(devices, table(devices, works=works, **fields))


def random_route(rng: Random) -> list[Span]:
    stops = sorted({rng.randint(1, LAYERS) for _ in range(2)} | {LAYERS})
    return [Span(rng.choice((A, B, C)), *ends) for ends in zip([0, *stops], stops, strict=False)]


def random_tokens(rng: Random, count: int) -> list[int]:
    return [rng.randrange(3, 200) for _ in range(count)]


def drain(*devices: Device) -> None:
    """Wait until these devices have released all ended sequences, sent the copies that they can,
    and finished writing and deleting on their disks."""
    until(lambda: not _backlog(devices), lambda: _backlog(devices), poll_s=0.01)


def _backlog(devices: Sequence[Device]) -> list[str]:
    """Each kind of work can start only later kinds, so this order misses none."""
    active = {request.sequence for each in Device.running for request in each.scheduler.active}
    kinds = {
        "releases": lambda model: {each.number for each in model.kv.tables} - active,
        "copies": lambda model: model.copier.busy,
        "spills": lambda model: model.kv.copies.spill and model.kv.copies.spill._is_running,
        "writes": lambda model: model.kv.disk and model.kv.disk._writing,
    }
    return [f"{kind} of {d.node}" for kind, has in kinds.items() for d in devices if has(d.model)]
