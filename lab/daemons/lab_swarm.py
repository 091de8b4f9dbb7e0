"""Real daemons in the network lab, each on a device of its own, and whoever asks them.

`LabDevice` is the driver's device in a lab; it can be killed in parts and frozen. `transcribe`
streams one answer and notes when each piece came and how it ended, whatever happens meanwhile.
All times are on the lab's clock.
"""

import http.client
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, reduce
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

from msgspec.structs import replace

from coeld.host.small_files import text
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.ipc.kernels import Kernels
from lab.daemons import driver, steady_host
from lab.daemons.agents import Section
from lab.daemons.driver import Device
from lab.daemons.mosquitto import MOSQUITTO
from lab.daemons.python_path import with_site
from lab.network import PROFILES, Lab, Machine

MQTT_PORT = 1884
BROKER = "broker"
"""The device that runs mosquitto, where a swarm has one."""
ANSWER_S_MAX = 60.0
MEASUREMENTS = 3


class Checkout(NamedTuple):
    """An installed copy of the repository, whose daemons can run in a lab."""

    folder: Path
    """Its programs start here, because Python imports from the working directory first."""
    python: Path


THIS_CHECKOUT = Checkout(driver.ROOT, Path(sys.executable))


@cache
def _measured(is_steady: bool, checkout: Checkout) -> tuple[dict, Kernels]:
    """The conditions and speeds of a device with a whole host core: the best of a few
    measurements, as an engine has them after a while. Steady daemons get the committed speeds."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Lab(["device"], PROFILES["lan"], machines=[Machine(1)], dilation=1) as lab,
    ):
        path, found = Path(folder, "calibration.json"), []
        for _ in range(1 if is_steady else MEASUREMENTS):
            command = [checkout.python, "-c", driver.MEASURE, path, "1", "native"]
            command = with_site(command, steady_host.SITE) if is_steady else command
            if lab.start("device", command, cwd=checkout.folder).wait():
                raise driver.Failed("the kernels could not be measured")
            stored = json.loads(path.read_text())
            found.append(Kernels.from_json(stored["value"]))
    return stored["depends_on"], reduce(Kernels.or_better, found)


def calibration(speed: float, is_steady: bool = False, checkout: Checkout = THIS_CHECKOUT) -> bytes:
    """An engine's calibration file at that speed. If each device measured for itself, they would
    differ by the host's noise."""
    depends_on, kernels = _measured(is_steady, checkout)
    scaled = replace(driver.slowed(kernels, 1 / speed), cut_us=round(kernels.cut_us / speed))
    return json.dumps({"depends_on": depends_on, "value": scaled.to_json()}).encode()


def _parent(pid: int) -> int:
    """Return 0 if the process has ended."""
    return int([*text(f"/proc/{pid}/stat").rpartition(")")[2].split(), 0, 0][1])


class LabDevice(Device):
    """The demo's device in a lab: only its address and how it is started and killed differ."""

    lab: Lab
    checkout = THIS_CHECKOUT

    def now(self) -> float:
        return self.lab.clock.now()

    def sleep(self, seconds: float) -> None:
        self.lab.clock.sleep(seconds)

    def configure_in(self, lab: Lab, budget_mb: int, **sections: Section) -> None:
        self.lab = lab
        self.configure(MQTT_PORT, MQTT_PORT, budget_mb, threads=1)
        if machine := lab.machines.get(self.name):
            speeds = calibration(machine.speed, self.is_steady, self.checkout)
            (self.state / "calibration.json").write_bytes(speeds)
        others = [ip for name, ip in lab.addresses.items() if name not in (self.name, BROKER)]
        neighbours = [f"{ip}:{MQTT_PORT}" for ip in others]
        network = {"host": lab.addresses[self.name], "allow_unencrypted": True}
        self.set(network=network, swarm={"neighbours": neighbours})
        self.set(**sections)

    def spawn(self, argv: Sequence[str | Path], **popen: Any) -> subprocess.Popen[Any]:
        return self.lab.start(self.name, argv, **popen)

    def pids(self) -> dict[str, list[int]]:
        """Its processes: the agent, what the agent started, and the engine's workers."""
        assert self.process is not None
        agent = self.process.pid
        others = [pid for pid in self.lab.pids(self.name) if pid != agent]
        workers = [pid for pid in others if _parent(pid) in (0, *others)]
        engines = [pid for pid in others if pid not in workers]
        return {"agent": [agent], "engine": engines, "workers": workers}

    def signal(self, number: signal.Signals, *parts: str) -> None:
        """To these parts, "agent", "engine" or "workers", or to all."""
        pids = self.pids()
        for pid in [pid for part in parts or pids for pid in pids[part]]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self) -> None:
        """The plug is pulled."""
        self.signal(signal.SIGKILL)
        assert self.process is not None
        self.process.wait()


def devices_of(other: Checkout) -> type[LabDevice]:
    """Return the class of devices that run another checkout."""

    class OtherDevice(LabDevice):
        checkout = other
        program = "env", f"PYTHONPATH={other.folder}", other.python.with_name("coeld")
        """Scripts put this checkout on PYTHONPATH, which would precede the other's package."""

        def start(self, command: Sequence[str | Path] = (), folder: Path = other.folder) -> Self:
            return super().start(command, folder)

    return OtherDevice


@contextmanager
def swarm_in_lab(
    folder: Path,
    budgets_mb: list[int],
    profile: str = "lan",
    model: str = driver.MODEL,
    mosquitto: bool = False,
    machines: Sequence[Machine] = (),
    dilation: float = 0,
    key: SwarmKey | None = None,
    kind: type[LabDevice] = LabDevice,
    **sections: Section,
) -> Iterator[list[LabDevice]]:
    """Devices device-1, device-2, ... started in a lab of their own. `machines`, one for each, and
    `dilation`: see Lab. `mosquitto`: round a broker on a device of its own instead of their own;
    `key`: that they have: they are an encrypted swarm; `kind`: the devices' class."""
    numbers = range(1, len(budgets_mb) + 1)
    devices = [kind(n, folder / f"d{n}", model=model, key=key) for n in numbers]
    names = [device.name for device in devices] + [BROKER] * mosquitto
    machines = [*machines, Machine()] if machines and mosquitto else machines
    with Lab(names, PROFILES[profile], machines=machines, dilation=dilation) as lab:
        if mosquitto:
            start_mosquitto(lab, folder)
            brokers = [f"mqtt://{lab.addresses[BROKER]}:{MQTT_PORT}"]
            sections["swarm"] = {
                "brokers": brokers,
                "brokers_only": True,
                **sections.get("swarm", {}),
            }
        for device, budget_mb in zip(devices, budgets_mb, strict=True):
            device.configure_in(lab, budget_mb, **sections)
        for device in devices:
            device.start()
        yield devices
        with lab.fast_forward():
            driver.stop(devices)


def drain(devices: Sequence[LabDevice]) -> None:
    """driver.drain with as little dilation as possible."""
    with devices[0].lab.fast_forward():
        driver.drain(devices)


def group_size(device: LabDevice) -> int:
    """The tensor-parallel ranks that compute this device's answers; 0: it uses no group."""
    return len(driver.request(device.socket, "GET", "/status")["node"]["routes"]["group"])


def start_mosquitto(lab: Lab, folder: Path) -> subprocess.Popen[bytes]:
    """Raises RuntimeError when it is not installed."""
    if MOSQUITTO is None:
        raise RuntimeError("mosquitto is not installed: apt install mosquitto")
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "mosquitto.conf"
    path.write_text(
        f"listener {MQTT_PORT} {lab.addresses[BROKER]}\nallow_anonymous true\n"
        "set_tcp_nodelay true\npersistence false\n"
    )
    with (folder / "mosquitto.log").open("ab") as log:
        return lab.start(BROKER, [MOSQUITTO, "-c", path], stdout=log, stderr=log)


@dataclass
class Transcript:
    """One answer as its reader saw it."""

    text: str = ""
    reason: str = ""
    """finish_reason; "" when it did not end well."""
    error: str = ""
    refused: bool = False
    """It was turned away before it began (503, or nobody listens)."""
    began_s: float = 0.0
    ended_s: float = 0.0
    at_s: list[float] = field(default_factory=list)
    """When each piece of text came."""

    @property
    def gaps_s(self) -> list[float]:
        return [b - a for a, b in pairwise(self.at_s)]

    def silence_s(self) -> float:
        """The longest one between two pieces."""
        return max(self.gaps_s, default=0.0)


def transcribe(
    device: Device,
    prompt: str,
    tokens: int,
    then: Callable[[int], None] = lambda _pieces: None,
    cached: bool = True,
) -> Transcript:
    """One greedy answer, whatever happens; `then` is called after each piece with their number."""
    transcript = Transcript(began_s=device.now())
    timeout_s = ANSWER_S_MAX * (device.lab.dilation if isinstance(device, LabDevice) else 1)
    options = {"model": device.model, "cache_prompt": cached}
    try:
        for chunk in driver.stream(device.socket, prompt, tokens, timeout_s, **options):
            for choice in chunk["choices"]:
                transcript.reason = choice["finish_reason"] or transcript.reason
                if piece := choice["delta"].get("content"):
                    transcript.text += piece
                    transcript.at_s.append(device.now())
                    then(len(transcript.at_s))
        transcript.error = "" if transcript.reason else "the connection was closed"
    except (driver.Unavailable, ConnectionRefusedError, FileNotFoundError) as exc:
        transcript.refused, transcript.error = True, str(exc)
    except (driver.Failed, OSError, http.client.HTTPException) as exc:
        transcript.error = str(exc) or repr(exc)
    transcript.ended_s = device.now()
    return transcript
