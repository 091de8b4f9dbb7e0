"""Simulates many nodes with one heap of future events, a virtual clock and a seed. Pure.

The network delays, loses, repeats and reorders; devices crash with or without their neighbours
noticing, stall as if all their cores were busy, are suspended, and have clocks that run at their
own pace; engines load at the speed of a disk. Links work as in the embedded topology: a device
hears those whose broker it listens to, whoever is listened to listens back, and shells restore
links by themselves. Every message is encoded, for its size. The same seed gives the same trace,
which is kept as one sha256.
"""

import hashlib
import heapq
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import Any

from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm, lot_set
from coeld.swarm.deployment.fleet import LAN, FleetLink
from coeld.swarm.events import (
    Connect,
    Disconnect,
    Effect,
    EngineStarted,
    Event,
    LinksMeasured,
    MessageReceived,
    NeighbourLost,
    Publish,
    ResourcesSampled,
    SaveSpeeds,
    Send,
    SpeedsRead,
    Tick,
)
from coeld.swarm.node import Node, NodeConfig
from coeld.swarm.sim.device import SimDevice, SimNetwork, SimStalls, Spec
from coeld.wire.ipc.node import DropLots, LoadLots, LotsLoaded, PassesTimed, SetRoutes
from coeld.wire.messages import Delta, Message, encode
from coeld.wire.records import LINKS_MAX, MeasuredLink

MODEL = ModelDemand(ModelHash("5e" * 32), "simulated", 30, 8, 350_000, 30_000_000)
LINK_S = 0.005
"""A new link, or the reset of a broken one, takes so long."""
LATE_S_MAX = 0.001
"""Timers fire up to so late."""
PROBE_S = 0.05
"""An engine takes so long to measure its links to new peers."""
ENGINE_S = 0.1
"""An engine starts so long after its device."""
TOPIC_BYTES = 48
"""MQTT adds this to a message: fixed header, length, and coeld/1/<swarm>/all/<sender>."""


class World:
    """Holds a swarm and injects its faults. Time passes only in `run`."""

    def __init__(
        self,
        seed: int,
        specs: Sequence[Spec],
        demand: ModelDemand = MODEL,
        config: NodeConfig | None = None,
    ) -> None:
        self.rng = Random(seed)
        self.now = 1000.0
        self.demand = demand
        self.network = SimNetwork()
        self.config = config or NodeConfig()
        hashes = (hashlib.sha256(f"{seed}/{index}".encode()) for index in range(len(specs)))
        ids = (NodeId(each.hexdigest()[:16]) for each in hashes)
        self.devices = {id: SimDevice(id, spec) for id, spec in zip(ids, specs, strict=True)}
        self.introductions = 0
        """Each device discovers so many others when it starts."""
        self.link: Callable[[NodeId, NodeId], FleetLink] = lambda _source, _target: LAN
        """It returns the link that an engine measures."""
        self.watchers: list[Callable[[World, SimDevice, Effect], None]] = []
        self.observers: list[Callable[[SimDevice, Event], None]] = []
        """They are called with every event after the device has processed it."""
        self._listeners: dict[NodeId, dict[NodeId, None]] = {id: {} for id in self.devices}
        """It maps each broker to the devices that listen to it."""
        self._split: dict[NodeId, int] = {}
        self._mute: set[NodeId] = set()
        """Messages of these devices reach no other."""
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0
        self._trace = hashlib.sha256()

    # ---- what happens ----------------------------------------------------------------------

    def up(self) -> list[SimDevice]:
        return [device for device in self.devices.values() if device.node is not None]

    def nodes(self) -> list[Node]:
        return [device.node for device in self.devices.values() if device.node is not None]

    def start(self, device: SimDevice) -> None:
        """Start a device with a fresh node and a higher incarnation; its engine follows shortly."""
        device.life += 1
        host = f"{device.id}.local"
        config = replace(self.config, name=device.id[:4], host=host, mqtt_port=1883)
        device.node = Node(device.id, device.life, config, Random(self.rng.getrandbits(64)))
        device.table, device.tick_at, device.deadline = None, -1.0, -1.0
        others = [id for id in self.devices if id != device.id]
        for other in self.rng.sample(others, self.introductions):
            self._listen(device.id, other)
        for listener in list(self._listeners[device.id]):  # their shells come back to its broker
            self.after(LINK_S, self._listen, device.id, listener)
        if device.saved_speeds:
            self.feed(device, SpeedsRead(device.saved_speeds))
        self.feed(device, ResourcesSampled(device.spec.resources()))
        if device.spec.engine:
            self.after(ENGINE_S, self.start_engine, device, device.life)

    def start_all(self, within_s: float = 0.3) -> None:
        for device in self.devices.values():
            self.after(self.rng.uniform(0, within_s), self.start, device)

    def acquaint(self) -> None:
        """Hand all records to every running device, as a shortcut to a formed swarm."""
        devices = self.up()
        records = tuple(node.perception.published for node in self.nodes())
        for index, device in enumerate(devices):
            sender = devices[index - 1].id
            self.feed(device, MessageReceived(sender, Delta(self.config.swarm, sender, 1, records)))

    def start_engine(self, device: SimDevice, life: int) -> None:
        if device.node is not None and device.life == life:
            device.engine, device.demand = life, self.demand
            self.feed(device, EngineStarted(self.demand, f"{device.id}.local", 9000))

    def work(self, device: SimDevice, noise: float = 0.0) -> None:
        """Report one sample of a device's true speeds, as its engine does about once a second
        while it computes. Each speed is off by up to the share `noise`."""
        found = device.spec.resources()
        decode, prefill = (
            round(speed * device.true_speed * self.rng.uniform(1 - noise, 1 + noise))
            for speed in (found.kernel_mb_per_s, found.row_mb_per_s)
        )
        self.feed(device, PassesTimed(decode, prefill))

    def crash(self, device: SimDevice, noticed: bool = True) -> None:
        """Kill everything on a device. If `noticed`, its links are reset; otherwise it goes
        dark."""
        assert device.node is not None
        device.node, device.resumes_at = None, 0.0
        self._empty(device)
        for broker, listeners in self._listeners.items():
            linked = device.id in listeners or (broker in self._listeners[device.id])
            if linked and noticed and self._reaches(device.id, broker):
                lost = NeighbourLost(device.id)
                self.after(LINK_S, self.feed, self.devices[broker], lost)
            listeners.pop(device.id, None)

    def suspend(self, device: SimDevice, for_s: float) -> None:
        """Suspend a running device to memory. Messages to it are lost, and its monotonic clock
        does not count the time, as on Linux."""
        assert device.resumes_at <= self.now
        device.resumes_at = self.now + for_s
        device.ahead_s -= for_s * device.pace

    def split(self, groups: Iterable[Iterable[SimDevice]], mute: Iterable[SimDevice] = ()) -> None:
        """Cut the network into islands, and mute some devices; `split([])` heals it."""
        self._split = {d.id: i for i, group in enumerate(groups) for d in group}
        self._mute = {device.id for device in mute}

    def run(self, for_s: float) -> None:
        end = self.now + for_s
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, action, arguments = pop(heap)
            action(*arguments)
        self.now = end

    def fingerprint(self) -> str:
        """Return the sha256 of all messages with their senders and times."""
        return self._trace.hexdigest()

    # ---- the machine -----------------------------------------------------------------------

    def after(self, delay_s: float, action: Callable[..., None], *arguments: Any) -> None:
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay_s, self._count, action, arguments))

    def feed(self, device: SimDevice, event: Event) -> None:
        """Deliver an event. A stalled or suspended device gets it as soon as it runs again."""
        node = device.node
        if node is None:
            return
        if self.now < device.resumes_at:
            self.after(device.resumes_at - self.now, self._feed_life, device, device.life, event)
            return
        if device.stalls is not None:
            wait_s = self._stalled_s(device.stalls)
            if wait_s > 0:
                self.after(wait_s, self._feed_life, device, device.life, event)
                return
        for effect in node.step(event, device.clock(self.now)).effects:
            self._perform(device, effect)
        for observer in self.observers:
            observer(device, event)
        if node.deadline != device.deadline:
            self._wake(device, node.deadline)

    def _feed_life(self, device: SimDevice, life: int, event: Event) -> None:
        if device.life == life:
            self.feed(device, event)

    def _stalled_s(self, stalls: SimStalls) -> float:
        """Return how long the present stall still lasts."""
        while stalls.ends <= self.now:
            stalls.begins = self.now + self.rng.uniform(0, stalls.run_s)
            length_s = min(stalls.max_s, self.rng.expovariate(1 / stalls.mean_s))
            stalls.ends = stalls.begins + length_s
        return stalls.ends - self.now if self.now >= stalls.begins else 0.0

    def _wake(self, device: SimDevice, deadline: float) -> None:
        """Schedule a Tick at the node's deadline, a little late as real timers are."""
        device.deadline = deadline
        due = (device.deadline - device.ahead_s) / device.pace
        if self.now < device.tick_at <= due + LATE_S_MAX:
            return
        late_s = max(self.now, due) + self.rng.uniform(0, LATE_S_MAX) - self.now
        device.tick_at = self.now + late_s
        self.after(late_s, self._tick, device, device.tick_at)

    def _tick(self, device: SimDevice, at: float) -> None:
        if device.node is None or device.tick_at != at:
            return  # it has died, or an earlier one came
        device.tick_at = device.deadline = -1.0
        if device.node.deadline <= device.clock(self.now):
            self.feed(device, Tick())
        else:
            self._wake(device, device.node.deadline)

    def _perform(self, device: SimDevice, effect: Effect) -> None:
        for watcher in self.watchers:
            watcher(self, device, effect)
        match effect:
            case Publish(message):
                self._transmit(device, list(self._listeners[device.id]), message)
            case Send(to, message):
                if to in self._listeners[device.id]:
                    self._transmit(device, [to], message)
            case Connect(node):
                self.after(LINK_S, self._listen, device.id, node)
            case Disconnect(node):
                self._listeners[node].pop(device.id, None)
            case SaveSpeeds(speeds):
                device.saved_speeds = speeds
            case LoadLots():
                self._load(device, effect)
            case DropLots(lots) if device.demand:
                device.hold(lot_set(lots, device.demand.experts), LotForm.STORED)
            case SetRoutes(table):
                if table.addresses.keys() - (device.table.addresses if device.table else {}).keys():
                    self.after(PROBE_S, self.measure_links, device)
                device.table = table

    def _transmit(self, device: SimDevice, listeners: Collection[NodeId], message: Message) -> None:
        data = encode(message)
        self._trace.update(f"{self.now:.9f} {device.id} ".encode() + data)
        event = MessageReceived(device.id, message)
        device.sent_bytes += len(listeners) * (len(data) + TOPIC_BYTES)
        device.sent_messages += len(listeners)
        for listener in listeners:
            for delay_s in self.network.delays(self.rng):
                self.after(delay_s, self._arrive, self.devices[listener], event)

    def _arrive(self, to: SimDevice, event: MessageReceived) -> None:
        if self._reaches(event.sender, to.id):
            self.feed(to, event)

    def _reaches(self, sender: NodeId, to: NodeId) -> bool:
        if self.now < self.devices[sender].resumes_at or self.now < self.devices[to].resumes_at:
            return False
        return sender not in self._mute and self._split.get(sender, 0) == self._split.get(to, 0)

    # ---- links -----------------------------------------------------------------------------

    def _listen(self, listener: NodeId, broker: NodeId) -> None:
        """Listen at a broker; its owner sees the calling card and listens back."""
        if listener == broker or self.devices[listener].node is None:
            return
        fresh = listener not in self._listeners[broker]
        self._listeners[broker][listener] = None
        if fresh and broker not in self._listeners[listener]:
            self.after(LINK_S, self._listen, broker, listener)

    # ---- engines ---------------------------------------------------------------------------

    def measure_links(self, device: SimDevice) -> None:
        peers = sorted(device.table.addresses.keys() - {device.id}) if device.table else []
        links = ((peer, self.link(device.id, peer)) for peer in peers[:LINKS_MAX])
        found = (MeasuredLink(peer, rtt_us, 3 * rtt_us, rate) for peer, (rtt_us, rate) in links)
        self.feed(device, LinksMeasured(tuple(found)))

    def _empty(self, device: SimDevice) -> None:
        device.engine, device.demand, device.table, device.loading = 0, None, None, 0
        device.held = dict.fromkeys(LotForm, 0)

    def _load(self, device: SimDevice, order: LoadLots) -> None:
        """Experts that were in memory are freed at once. Cold lots read only what they carry."""
        demand = device.demand or self.demand
        lots = lot_set(order.lots, demand.experts)
        cold = order.form is LotForm.COLD
        device.hold(lots & device.warm if cold else 0, LotForm.COLD)
        device.loading |= lots
        size = len(order.lots) * (demand.carried_bytes if cold else demand.lot_bytes)
        seconds = size / (device.spec.disk_mb_per_s * 1e6)
        self.after(seconds, self._loaded, device, device.engine, order)

    def _loaded(self, device: SimDevice, engine: int, order: LoadLots) -> None:
        if device.demand is not None and device.engine == engine:
            lots = lot_set(order.lots, device.demand.experts)
            device.loading &= ~lots
            device.hold(lots, order.form)
            device.lots_loaded += len(order.lots) * (order.form >= LotForm.RESIDENT)
            self.feed(device, LotsLoaded(order.lots))
