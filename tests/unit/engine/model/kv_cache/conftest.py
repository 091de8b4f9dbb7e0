"""Devices in each layout, and devices that restart with their disk cache."""

import pytest

from coeld.engine.model.kv_cache.disk_cache import DiskCache
from lab.engines.span_devices import CHAIN, A, B, C, drain, gathered, routed


@pytest.fixture(params=["alone", "pipeline", "group"])
def swarm(request, device):
    devices = [device(node) for node in (A, B, C)[: 1 if request.param == "alone" else 3]]
    return (
        gathered(devices)
        if request.param == "group"
        else routed(devices, CHAIN * (len(devices) > 1))
    )


@pytest.fixture
def restart(device, tmp_path):
    """Stop the device with this id, if it runs, and start it with the same folder."""
    running = {}

    def start(node=A, identity: str = "model", bytes_max: int = 10**9):
        if node in running:
            drain(running[node])
            running[node].close()
        running[node] = made = device(node)
        made.model.kv.disk = DiskCache(made.model.kv, tmp_path / node, bytes_max, identity, "")
        return made

    return start
