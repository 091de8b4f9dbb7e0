"""Drives one node by hand, with the records of peers that do not run."""

from random import Random
from typing import TypeVar

from msgspec.structs import replace as changed

from coeld.ids import Lot, ModelHash, NodeId
from coeld.sizing.facts import ModelDemand, Resources
from coeld.sizing.lot_sets import lot_set, to_bytes
from coeld.swarm.events import (
    Effect,
    EngineStarted,
    Event,
    MessageReceived,
    Publish,
    ResourcesSampled,
    Send,
    Tick,
)
from coeld.swarm.node import Node, NodeConfig
from coeld.wire.ipc.node import LoadLots, LotsLoaded
from coeld.wire.layout import Block, Layout, Participant
from coeld.wire.messages import Beat, Delta, Message, decode, encode
from coeld.wire.records import DeviceRecord, MemberEntry, ModelRecord

T = TypeVar("T")
ME, PEER, THIRD = NodeId("a" * 16), NodeId("b" * 16), NodeId("c" * 16)
MODEL = ModelHash("5e" * 32)
DEMAND = ModelDemand(MODEL, "m", 2, 4, 1000, 5000)
CONFIG = NodeConfig(name="me", host="me.local", mqtt_port=1883)
BIG = Resources(20_000, 20_000, 5, 4000)


class Bench:
    """A node with a clock; collects its effects, and checks that its messages decode."""

    def __init__(self, config: NodeConfig = CONFIG, start: float = 5000.0) -> None:
        self.node = Node(ME, 3, config, Random(7))
        self.now = start
        self.effects: list[Effect] = []

    def feed(self, *events: Event) -> list[Effect]:
        out = [effect for event in events for effect in self.node.step(event, self.now).effects]
        for message in (effect.message for effect in out if isinstance(effect, Publish | Send)):
            assert decode(encode(message)) == message
        self.effects += out
        return out

    def hear(self, message: Message) -> list[Effect]:
        return self.feed(MessageReceived(message.sender, message))

    def pass_time(self, seconds: float) -> list[Effect]:
        out = []
        end = self.now + seconds
        while self.node.deadline <= end:
            self.now = max(self.now, self.node.deadline)
            out += self.feed(Tick())
        self.now = end
        return out

    def engine(self) -> None:
        self.feed(ResourcesSampled(BIG), EngineStarted(DEMAND, "10.0.0.1", 9000))

    def loaded(self) -> None:
        """Run until everything that was asked for is loaded."""
        self.engine()
        loads = [e for e in self.pass_time(1.0) if isinstance(e, LoadLots)]
        for load in loads:
            self.feed(LotsLoaded(load.lots))

    def meet(self, record: DeviceRecord) -> list[Effect]:
        return self.hear(Delta("coeld", record.origin, record.incarnation, (record,)))

    def beat(
        self, node: NodeId, heartbeat: int, *news: MemberEntry, view: str = ""
    ) -> list[Effect]:
        """A heartbeat of a device that knows the same as this node, or has another view."""
        view = view or self.node.perception.view
        return self.hear(Beat("coeld", node, 1, 1, heartbeat, view, news))


def of(kind: type[T], effects: list[Effect]) -> list[T]:
    return [effect for effect in effects if isinstance(effect, kind)]


def peer(*serving: Lot, node: NodeId = PEER, **fields: object) -> DeviceRecord:
    model = ModelRecord(MODEL, serving=to_bytes(lot_set(serving, 4)), claimed=len(serving))
    model = changed(model, **fields)
    return DeviceRecord(
        node, 1, 1, "peer", f"{node}.local", mqtt_port=1883, data_host="10.0.0.2", data_port=9000,
        memory_budget_bytes=10**6, cpu_load_percent=5, kernel_mb_per_s=4000, models=(model,),
    )  # fmt: skip


def bid_of(node: NodeId, **fields) -> bytes:
    """Return a layout in which this device holds everything, and is the only participant."""
    return Layout(4, (Participant(node, 1),), (Block(node, 0, 2, 0, 8),), ((),), **fields).data
