"""Injects faults into a simulated swarm, as a user names them: loss=0.05,crash=2. Pure.

Each fault is one number. Those of the network and of single devices last until the healing phase; a
partition cuts a share of the devices off for the middle third of the faulty phase.
"""

import math
from dataclasses import dataclass, fields
from random import Random

from coeld.errors import ConfigError
from coeld.swarm.sim.device import SimNetwork, SimStalls
from coeld.swarm.sim.world import World


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The defaults inject no faults."""

    loss: float = 0.0
    """This share of messages is lost."""
    dup: float = 0.0
    """This share of messages arrives twice."""
    reorder: float = 0.0
    """This share of messages takes 100 times as long as it should."""
    delay: float = 0.003
    """A message takes at most so many seconds, and at least a sixth of that."""
    crash: float = 0.0
    """The swarm has so many crashes a minute, every other one silent. A device returns after 20
    s."""
    partition: float = 0.0
    """This share of the devices is cut off from the others."""
    asym: float = 0.0
    """This share of the devices can receive but not send, during the partition."""
    slow: float = 0.0
    """This share of the devices has all cores busy, and stalls again and again."""
    stall: float = 2.0
    """Such a device stalls for at most so many seconds; the mean is 0.3."""
    skew: float = 0.0
    """A clock's pace has at most this relative error; clocks also start anywhere."""

    @staticmethod
    def parse(text: str) -> "Faults":
        """Parse "name=number,…". Raises ConfigError."""
        names = [item.name for item in fields(Faults)]
        values: dict[str, float] = {}
        for item in filter(None, text.split(",")):
            name, _, number = item.partition("=")
            try:
                values[name] = float(number)
            except ValueError:
                values[name] = math.nan
            if name not in names or not 0 <= values[name] <= _MOST.get(name, 1.0):
                allowed = ", ".join(f"{one} (0 to {_MOST.get(one, 1.0):g})" for one in names)
                raise ConfigError(
                    f"--faults {item!r} names an unknown fault or an invalid value. Known faults:"
                    f" {allowed}; example: loss=0.05,crash=2"
                )
        return Faults(**values)

    def begin(self, world: World, rng: Random) -> None:
        """Switch on the faults of the network and of slow devices."""
        world.network = SimNetwork((self.delay / 6, self.delay), self.loss, self.dup, self.reorder)
        devices = list(world.devices.values())
        for device in rng.sample(devices, round(self.slow * len(devices))):
            device.stalls = SimStalls(max_s=self.stall)

    def skew_clocks(self, world: World, rng: Random) -> None:
        """Give each device an inexact clock. Call it before any device starts."""
        for device in world.devices.values():
            if self.skew:
                device.pace = 1 + rng.uniform(-self.skew, self.skew)
                device.ahead_s = rng.uniform(0, 1e6)

    def cut(self, world: World, rng: Random) -> None:
        """Begin the partition."""
        devices = list(world.devices.values())
        rng.shuffle(devices)
        away = round(self.partition * len(devices))
        mute = rng.sample(devices, round(self.asym * len(devices)))
        world.split([devices[:away], devices[away:]], mute)

    def end(self, world: World) -> None:
        """End all faults, except that clocks stay as they are."""
        world.network = SimNetwork()
        world.split([])
        for device in world.devices.values():
            device.stalls = None


_MOST = {"delay": 10.0, "crash": 10_000.0, "stall": 60.0, "skew": 0.1}
