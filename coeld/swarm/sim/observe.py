"""Measures a simulated swarm from outside: what was sent, believed and loaded. Pure.

Nothing here affects the nodes or relies on their counters. Updates are followed from delivery to
delivery. Verdicts are read from the messages that spread them, and compared with the truth.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from coeld.ids import NodeId
from coeld.swarm.events import Effect, Event, MessageReceived, Publish
from coeld.swarm.sim.device import SimDevice
from coeld.swarm.sim.world import World
from coeld.wire.messages import Beat, Delta
from coeld.wire.records import Status

EXCUSED_S = 15.0
"""After a partition verdicts from before it are still on their way."""
SAMPLE_S = 0.5


@dataclass(slots=True)
class News:
    """Follows a record on its way through the swarm."""

    origin: NodeId
    seq: int
    at: float
    hops: dict[NodeId, int]
    last_at: float = 0.0


@dataclass(slots=True)
class Death:
    """Records a crash, and how long the others took to notice it."""

    device: SimDevice
    life: int
    at: float
    silent: bool
    first_s: float | None = None
    all_s: float | None = None


@dataclass(frozen=True, slots=True)
class Sample:
    """Describes one moment of the timeline; rates are since the previous sample."""

    at_s: float
    agreeing: float
    """This share of the devices holds the most common view."""
    bytes_per_device_s: float
    moves: int
    """So many lots have been loaded so far."""


class Observer:
    """Attach it before anybody starts."""

    def __init__(self, world: World, progress: Callable[[str], None] = lambda _: None) -> None:
        self.world, self._progress = world, progress
        self.deaths: list[Death] = []
        self.news: list[News] = []
        self.samples: list[Sample] = []
        self.marks: list[tuple[float, str]] = []
        """It lists when each phase began, for the picture."""
        self.false_dead: set[tuple[NodeId, int, int]] = set()
        self.false_suspects: set[tuple[NodeId, int, int]] = set()
        self.excused_until = float("-inf")
        self.began = world.now
        self._sampled_at, self._sampled_bytes = world.now, 0
        world.watchers.append(self._on_effect)

    # ---- while it runs -----------------------------------------------------------------------

    def run(self, for_s: float, until: Callable[[], bool] | None = None) -> bool:
        """Let time pass, at most until `until` is true; returns whether it was."""
        world = self.world
        end = world.now + for_s
        while world.now < end - 1e-9:
            world.run(min(0.05 if self._open() else SAMPLE_S / 2, end - world.now))
            self._measure()
            if until is not None and until():
                return True
        return False

    def mark(self, text: str) -> None:
        self.marks.append((self.world.now - self.began, text))
        self._show()

    def crash(self, device: SimDevice, silent: bool) -> None:
        self.deaths.append(Death(device, device.life, self.world.now, silent))
        self.world.crash(device, noticed=not silent)

    def follow(self, device: SimDevice) -> None:
        """Measure how the device's latest record spreads. `on_event` must observe the world."""
        assert device.node is not None
        me = device.node.perception.me
        self.news.append(News(device.id, me.seq, self.world.now, {device.id: 0}))

    def _open(self) -> list[Death]:
        recent = self.world.now - 30
        return [death for death in self.deaths if death.all_s is None and death.at > recent]

    def _measure(self) -> None:
        for death in self._open():
            if death.device.life != death.life:
                continue  # it is back: who did not notice never will
            # What a pinned device makes of it is its own affair.
            nodes = [d.node for d in self.world.up() if d.node and d.stalls is None]
            known = (node.perception.membership.members.get(death.device.id) for node in nodes)
            believe = [member is None or not member.present for member in known]
            if death.first_s is None and any(believe):
                death.first_s = self.world.now - death.at
            if all(believe):
                death.all_s = self.world.now - death.at
        if self.world.now - self._sampled_at >= SAMPLE_S - 1e-9:
            self._sample()

    def _sample(self) -> None:
        world = self.world
        views = Counter(node.perception.view for node in world.nodes())
        sent = sum(device.sent_bytes for device in world.devices.values())
        passed_s = world.now - self._sampled_at
        self.samples.append(
            Sample(
                world.now - self.began,
                max(views.values(), default=0) / max(1, len(world.up())),
                (sent - self._sampled_bytes) / passed_s / max(1, len(world.up())),
                moves(world),
            )
        )
        self._sampled_at, self._sampled_bytes = world.now, sent
        self._show()

    def _show(self) -> None:
        phase, passed_s = self.marks[-1][1] if self.marks else "", self.world.now - self.began
        up = len(self.world.up())
        self._progress(f"{phase}: {passed_s:.0f} virtual seconds passed, {up} devices up")

    # ---- what is sent and received -------------------------------------------------------------

    def _on_effect(self, world: World, device: SimDevice, effect: Effect) -> None:
        if not isinstance(effect, Publish) or not isinstance(effect.message, Beat):
            return
        for entry in effect.message.news:
            if entry.status not in (Status.SUSPECT, Status.DEAD):
                continue
            other = world.devices[entry.node]
            lives = other.node is not None and other.life == entry.incarnation
            if lives and world.now >= self.excused_until:
                verdict = (entry.node, entry.incarnation, entry.heartbeat)
                dead = entry.status == Status.DEAD
                (self.false_dead if dead else self.false_suspects).add(verdict)

    def on_event(self, device: SimDevice, event: Event) -> None:
        if not isinstance(event, MessageReceived) or not isinstance(event.message, Delta):
            return
        for news in self.news:
            if device.id in news.hops or event.sender not in news.hops or device.node is None:
                continue
            member = device.node.perception.membership.members.get(news.origin)
            if member is not None and member.seq >= news.seq:
                news.hops[device.id] = news.hops[event.sender] + 1
                news.last_at = self.world.now


def moves(world: World) -> int:
    """Count the lots that all devices have loaded so far."""
    return sum(device.lots_loaded for device in world.devices.values())


def all_met(world: World) -> bool:
    """Return whether every device knows of all others."""
    counts = [node.perception.membership.present_count for node in world.nodes()]
    return counts == [len(world.devices) - 1] * len(world.devices)


def same_view(world: World) -> bool:
    """Return whether all fingerprints are equal, which is quick but not a proof."""
    views = {node.perception.view for node in world.nodes()}
    return len(views) == 1 and len(world.up()) == len(world.devices)


def quantile(values: Iterable[float], share: float) -> float | None:
    """Return the nearest-rank quantile, to a thousandth, or None without values."""
    ranked = sorted(values)
    return round(ranked[max(0, math.ceil(share * len(ranked)) - 1)], 3) if ranked else None
