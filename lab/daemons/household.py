"""Devices in the network lab as people have them: no word about the network in their settings,
and they come together by `coeld invite` and `coeld join`."""

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.daemons import driver
from lab.daemons.lab_swarm import MQTT_PORT, LabDevice
from lab.network import PROFILES, Lab

PATIENCE_S = 120.0


class HomeDevice(LabDevice):
    def move_in(self, lab: Lab, budget_mb: int) -> None:
        self.lab = lab
        self.configure(MQTT_PORT, MQTT_PORT, budget_mb, threads=1)
        del self.settings["network"], self.settings["swarm"]
        self.set()

    def coeld(self, *words: str) -> str:
        """The standard output of that command on this device. Raises driver.Failed."""
        command = [driver.COELD, *words, "--config", self.config]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = self.spawn(command, text=True, **pipes)
        output, errors = process.communicate(timeout=PATIENCE_S)
        if process.returncode:
            raise driver.Failed(f"`coeld {words[0]}` failed on {self.name}: {output}{errors}")
        return output

    def join(self, inviter: "HomeDevice") -> None:
        self.coeld("join", json.loads(inviter.coeld("invite", "--json"))["code"])


@contextmanager
def household(
    folder: Path,
    budgets_mb: list[int],
    profile: str = "lan",
    model: str = driver.MODEL,
    kind: type[HomeDevice] = HomeDevice,
) -> Iterator[list[HomeDevice]]:
    """Devices that are installed, and not yet started."""
    numbers = range(1, len(budgets_mb) + 1)
    devices = [kind(n, folder / f"d{n}", model=model) for n in numbers]
    with Lab([device.name for device in devices], PROFILES[profile]) as lab:
        for device, budget_mb in zip(devices, budgets_mb, strict=True):
            device.move_in(lab, budget_mb)
        yield devices


def unite(devices: list[HomeDevice]) -> None:
    """Start them, and have the first invite all others. Raises driver.Failed."""
    for device in devices:
        device.start()
        device.wait()
    for device in devices[1:]:
        device.join(devices[0])
    settle(devices)


def settle(devices: list[HomeDevice]) -> None:
    """Until these are one swarm that serves the whole model. Raises driver.Failed."""
    devices[0].wait(lambda _: driver.settled([*devices], len(devices)))


@contextmanager
def nobody_dies(*daemons: LabDevice) -> Iterator[None]:
    """Fails if one of these stops answering, or shows a member as dead or gone, meanwhile."""
    states: set[str] = set()
    over = threading.Event()

    def sample() -> None:
        for daemon in daemons:
            status = daemon.status()
            states.update([m["status"] for m in status["node"]["members"]] if status else ["down"])

    def watch() -> None:
        while not over.wait(0.1):
            sample()

    thread = threading.Thread(target=watch, name="members")
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
    sample()
    if gone := states - {"alive", "suspect"}:
        raise driver.Failed(f"a member was {min(gone)}")
