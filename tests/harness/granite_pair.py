"""Two encrypted daemons with trained Granite, of which the one that computes can be killed."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from lab.daemons import driver
from lab.daemons.agents import LONG_DEADLINES, Daemon
from lab.daemons.driver import GRANITE, Device
from lab.waiting import until
from tests.harness import held_output
from tests.harness.trio import paused

CONTEXT_TOKENS = 3072
ORGANISE_S = 600.0


class Pair(NamedTuple):
    entry: Device
    other: Device
    port: int
    hold: Path
    """While this file exists, answers stall after their first pieces."""

    def kill_other(self) -> None:
        """Kill the device that runs the entry's one request."""
        (request,) = self.entry.status()["requests"]
        assert request.get("coordinator") == self.other.name
        self.other.kill()
        self.hold.unlink()


@contextmanager
def running(folder: Path) -> Iterator[Pair]:
    """The entry is paused, so it forwards its requests. COELD_STORE must have the model."""
    Daemon.is_steady = True  # its program runs outside pytest
    hold = held_output.prepare(folder / "site")
    os.environ["PYTHONPATH"] = str(hold.parent)

    def both_hold_all() -> bool:
        total = driver.settled(devices, 2) and entry.status()["node"]["routes"]["total"]
        return bool(total) and all(driver.lots_served(one) == total for one in devices)

    options = {"settings": LONG_DEADLINES, "model": GRANITE, "key": driver.new_key()}
    with driver.configured(folder, [2500] * 2, **options) as devices:
        (entry, other), (port,) = devices, driver.free_ports(1)
        entry.set(api={"tcp_port": port})
        for device in devices:
            device.set(engine={"context_tokens": CONTEXT_TOKENS})
            device.start()
        until(both_hold_all, within_s=ORGANISE_S)
        with paused(entry):
            until(lambda: driver.coordinator_of(entry, devices) is other, within_s=ORGANISE_S)
            yield Pair(entry, other, port, hold)
