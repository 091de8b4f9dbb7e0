"""Two encrypted daemons with trained Granite, of which the one that computes can be killed."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from lab.daemons import driver
from lab.daemons.driver import GRANITE, Device
from tests.faults.test_forwarding import PATIENT_MS, paused
from tests.faults.test_swarm import poll
from tests.harness import held_output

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
    key, (port, *mqtt_ports) = driver.new_key(), driver.free_ports(3)
    entry, other = devices = [Device(n, folder / f"d{n}", model=GRANITE, key=key) for n in (1, 2)]
    for device, mqtt_port in zip(devices, mqtt_ports, strict=True):
        device.configure(mqtt_port, mqtt_ports[0], 2500, threads=1)
        device.set(engine={"context_tokens": CONTEXT_TOKENS, "call_deadline_ms": PATIENT_MS})
    entry.set(api={"tcp_port": port})
    hold = held_output.prepare(folder / "site")
    os.environ["PYTHONPATH"] = str(hold.parent)

    def both_hold_all() -> bool:
        total = driver.settled(devices, 2) and entry.status()["node"]["routes"]["total"]
        return bool(total) and all(driver.lots_served(one) == total for one in devices)

    try:
        for device in devices:
            device.start()
        poll(both_hold_all, ORGANISE_S)
        with paused(entry):
            poll(lambda: driver.coordinator_of(entry, devices) is other, ORGANISE_S)
            yield Pair(entry, other, port, hold)
    finally:
        driver.stop(devices)
