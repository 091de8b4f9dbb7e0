"""Real, encrypted daemons whose default is `house`: Granite, with SmolLM2 as its fallback.

Granite needs both boards. Either of them holds SmolLM2 alone, and nothing needs the laptop.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.driver import GRANITE, Device
from lab.daemons.lab_swarm import LabDevice
from lab.daemons.several_models import coeld, states
from lab.models.importing import linked
from lab.network import PROFILES, Lab

ALIAS, SMOL = "house", driver.MODEL
BOARD_MB, LAPTOP_MB = 850, 200
"""Granite has 1,380 MB, and SmolLM2 145 MB."""


@contextmanager
def two_boards(folder: Path, store: Store) -> Iterator[list[Device]]:
    """Yield the boards on loopback, each with an `api.tcp_port`, once Granite answers."""
    fields = {"model": ALIAS, "key": driver.new_key(), "offload": False}
    with driver.configured(folder, [BOARD_MB] * 2, **fields) as boards:
        for board, port in zip(boards, driver.free_ports(2), strict=True):
            board.set(api={"tcp_port": port})
        _start(boards, store)
        yield boards


@contextmanager
def two_boards_and_a_laptop(folder: Path, store: Store) -> Iterator[list[LabDevice]]:
    """Yield them in a network lab, in this order, once Granite answers."""
    fields = {"model": ALIAS, "key": driver.new_key(), "offload": False}
    devices = [LabDevice(number, folder / f"d{number}", **fields) for number in (1, 2, 3)]
    with Lab([device.name for device in devices], PROFILES["lan"]) as lab:
        for device, budget_mb in zip(devices, (BOARD_MB, BOARD_MB, LAPTOP_MB), strict=True):
            device.configure_in(lab, budget_mb)
        _start(devices, store)
        yield devices
        driver.stop(devices)


def answering(status: dict[str, Any]) -> str:
    """Return the target that a request would go to, or "" if that is not loaded."""
    name = next((alias["answering"] for alias in status["fallbacks"]), "")
    return name if states(status).get(name) == "open" else ""


def _start(devices: Sequence[Device], store: Store) -> None:
    for device in devices:
        device.set(device={"store_dir": linked(store, device.folder / "store").root})
        coeld("model", "cp", GRANITE, ALIAS, "--fallback", SMOL, "--config", device.config)
    for device in devices:
        device.start()
    for device in devices:
        device.wait(lambda status: answering(status) == GRANITE, driver.DRAIN_S_MAX)
    driver.drain(devices)
