"""Runs two daemons on a CPU each, and other programs beside one of them."""

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from coeld.wire.ipc.kernels import Kernels
from lab.daemons import driver
from lab.daemons.agents import running

PRESET_MB_PER_S_MAX = 15_000
"""A core of twice this speed is predicted to be faster alone, since loopback counts as a cable."""


class PinnedDevice(driver.Device):
    def preset(self, cut_us: int) -> None:
        """Make the preset speeds valid for one core, so that the engine does not measure itself."""
        path = self.state / "calibration.json"
        stored = json.loads(path.read_text())
        stored["depends_on"]["cores"] = 1
        stored["value"]["cut_us"] = cut_us
        path.write_text(json.dumps(stored))
        mb_per_s, _ = Kernels.from_json(stored["value"]).speeds(routed=True)
        self.seem_slower(max(1, mb_per_s / PRESET_MB_PER_S_MAX))

    def pinned(self, *command: str | Path) -> list[str | Path]:
        return ["taskset", "-c", str(sorted(os.sched_getaffinity(0))[self.number - 1]), *command]

    def command(self, *words: str | Path) -> list[str | Path]:
        return self.pinned(*super().command(*words))

    @contextmanager
    def busy(self, programs: int) -> Iterator[None]:
        with ExitStack() as stack:
            for _ in range(programs):
                loop = self.pinned("sh", "-c", "while :; do :; done")
                stack.callback(stack.enter_context(self.spawn(loop)).kill)
            yield


@contextmanager
def pinned_pair(folder: Path, cut_us: int = 0) -> Iterator[list[PinnedDevice]]:
    """Start an encrypted swarm in which each device has room for all of Granite. With `cut_us`,
    both report equal speeds and that cost of a call; otherwise each measures its own."""
    key, ports = driver.new_key(), driver.free_ports(2)
    devices = [PinnedDevice(n, folder / f"d{n}", model=driver.GRANITE, key=key) for n in (1, 2)]
    for device, port in zip(devices, ports, strict=True):
        device.configure(port, ports[0], 2500, 1)
        if cut_us:
            device.preset(cut_us)
    with running(*devices):
        driver.drain(devices)
        yield devices
