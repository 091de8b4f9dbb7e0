"""Simulates devices and their network: the ground truth that views are compared with. Pure."""

from dataclasses import dataclass, field, replace
from random import Random

from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand, Resources
from coeld.sizing.lot_sets import LotForm, LotSet
from coeld.swarm.node import Node
from coeld.wire.delivery import LearnedSpeeds
from coeld.wire.routes import RouteTable

SLOW_FACTOR = 100


@dataclass(slots=True)
class SimNetwork:
    """Delays, loses and duplicates messages."""

    delay_s: tuple[float, float] = (0.0005, 0.003)
    loss: float = 0.0
    repeat: float = 0.0
    slow: float = 0.0
    """This share of messages takes SLOW_FACTOR times as long, and is overtaken by others."""

    def delays(self, rng: Random) -> list[float]:
        """Return the delays in seconds after which a message arrives: once, never or twice."""
        if rng.random() < self.loss:
            return []
        times = 2 if self.repeat and rng.random() < self.repeat else 1
        delays = [rng.uniform(*self.delay_s) for _ in range(times)]
        if self.slow:
            return [at * (SLOW_FACTOR if rng.random() < self.slow else 1) for at in delays]
        return delays


@dataclass(frozen=True, slots=True)
class Spec:
    """Describes a device's memory and speeds."""

    budget_bytes: int
    kernel_mb_per_s: int = 16_000
    disk_mb_per_s: int = 200
    engine: bool = True
    """If it is False, the device is a member that runs no model."""
    offload_bytes: int = 0
    """It may offload experts to so much of its disk."""

    def resources(self) -> Resources:
        found = Resources(self.budget_bytes, self.budget_bytes, 5, self.kernel_mb_per_s)
        speed = self.disk_mb_per_s if self.offload_bytes else 0
        return replace(found, disk_mb_per_s=speed, offload_bytes=self.offload_bytes)


@dataclass(slots=True)
class SimStalls:
    """Models a device whose cores are all busy, so that it runs only now and then."""

    run_s: float = 0.2
    """It runs at most so long between two stalls."""
    mean_s: float = 0.3
    max_s: float = 2.0
    begins: float = 0.0
    ends: float = 0.0


@dataclass(slots=True)
class SimDevice:
    """Holds a device's true state, which the checkers compare views with."""

    id: NodeId
    spec: Spec
    life: int = 0
    node: Node | None = None
    engine: int = 0
    """Identifies its engine process; 0: none runs."""
    held: dict[LotForm, LotSet] = field(default_factory=lambda: dict.fromkeys(LotForm, 0))
    loading: LotSet = 0
    table: RouteTable | None = None
    demand: ModelDemand | None = None
    """Its engine has this model open."""
    tick_at: float = -1.0
    """It gets its next Tick at this time; -1 means that none is scheduled."""
    deadline: float = -1.0
    """This was its node's deadline after the last event."""
    sent_bytes: int = 0
    sent_messages: int = 0
    lots_loaded: int = 0
    """It counts the lots loaded into memory."""
    pace: float = 1.0
    """Its clock advances so many seconds per second."""
    ahead_s: float = 0.0
    """Its clock showed this at time 0."""
    true_speed: float = 1.0
    """It computes at this part of its calibrated speeds. Only `World.work` shows that."""
    saved_speeds: LearnedSpeeds | None = None
    """Its disk has these."""
    stalls: SimStalls | None = None
    resumes_at: float = 0.0
    """It is suspended until this time."""

    @property
    def warm(self) -> LotSet:
        return self.held[LotForm.RESIDENT] | self.held[LotForm.REQUANTIZED]

    @property
    def serving(self) -> LotSet:
        return self.warm | self.held[LotForm.COLD]

    def hold(self, lots: LotSet, form: LotForm) -> None:
        self.held = {f: held | lots if f is form else held & ~lots for f, held in self.held.items()}

    def clock(self, now: float) -> float:
        return self.ahead_s + now * self.pace
