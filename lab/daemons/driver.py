"""Swarms of daemons that serve a real model. It needs only what coeld itself needs."""

import contextlib
import json
import math
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Self

from msgspec.structs import replace

from coeld.engine.model.ort.cpu import memory_factor
from coeld.store.encoders import Encoders
from coeld.store.store import Store, default_store
from coeld.trust import swarm_key
from coeld.wire.ipc.kernels import Kernels
from lab.daemons import steady_host
from lab.daemons.agents import ROOT, Daemon, Failed, Section, UnixConnection, alive, serving
from lab.daemons.python_path import with_site
from lab.waiting import until

MODEL = "smollm2-135m-instruct"
"""The default of the helpers below, which the tests share: it loads quickly."""
GRANITE = "granite-3.1-1b-a400m"
"""The model of the demo and the benchmarks."""
COELD = Path(sys.executable).with_name("coeld")
MEASURE = """
import sys
from pathlib import Path
from coeld.engine.serving.bench.calibrate import conditions, measure
from coeld.host.small_files import write_cached
threads = int(sys.argv[2])
depends_on = conditions(threads, backend=sys.argv[3])
kernels, _cpu_share = measure(depends_on)
write_cached(Path(sys.argv[1]), depends_on, kernels.to_json())
"""
ORGANISE_S_MAX = 120.0
DRAIN_S_MAX = 240.0
ANSWER_TOKENS = 160


class Unavailable(Failed):
    """A request was turned away with 503."""


def calibration(threads: int, backend: str = "native") -> bytes:
    """Return an engine's calibration file: the committed speeds for steady daemons, or else this
    machine's. Devices that measured themselves side by side would all be wrong."""
    return _calibration(threads, backend, Daemon.is_steady)


@cache
def _calibration(threads: int, backend: str, is_steady: bool) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "calibration.json"
        argv = [sys.executable, "-c", MEASURE, path, str(threads), backend]
        subprocess.run(with_site(argv, steady_host.SITE) if is_steady else argv, check=True)
        return path.read_bytes()


def slowed(kernels: Kernels, factor: float) -> Kernels:
    timings = {
        kind: [replace(run, us=round(factor * run.us)) for run in runs]
        for kind, runs in kernels.timings.items()
    }
    formats = {fmt: max(1, round(speed / factor)) for fmt, speed in kernels.formats.items()}
    return replace(kernels, timings=timings, formats=formats)


@dataclass(eq=False)
class Device(Daemon):
    """A numbered member of a swarm, with a model from COELD_STORE and a preset calibration."""

    number: int
    folder: Path
    model: str = MODEL
    requantize: bool = False
    """Hold layers in fewer bits where memory is short: the text then differs."""
    offload: bool = True
    key: swarm_key.SwarmKey | None = None
    """Encrypts the swarm, as `coeld invite` and `coeld join` do."""
    backend: str = "native"

    program = (COELD,)
    poll_s = 0.25

    def __post_init__(self) -> None:
        super().__init__(self.folder.absolute())
        self.name = f"device-{self.number}"

    def configure(self, mqtt_port: int, seed_port: int, budget_mb: int, threads: int) -> None:
        self.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.state / "calibration.json").write_bytes(calibration(threads, self.backend))
        if self.key:
            swarm_key.write(self.state, self.key)
        host = "localhost" if self.key else None  # else it would listen on all addresses
        neighbours = [] if seed_port == mqtt_port else [f"127.0.0.1:{seed_port}"]
        self.reset(
            default_store().absolute(),
            memory={"budget_mb": budget_mb, "narrow": self.requantize, "offload": self.offload},
            engine={"threads": threads, "backend": self.backend},
            model={"name": self.model},
            network={"mqtt_port": mqtt_port, "host": host},
            swarm={"name": "demo", "neighbours": neighbours},
        )

    def seem_slower(self, factor: float) -> None:
        """Multiply the times in its calibration, before it starts."""
        stored = json.loads((path := self.state / "calibration.json").read_text())
        kernels = slowed(Kernels.from_json(stored["value"]), factor)
        path.write_text(json.dumps(stored | {"value": kernels.to_json()}))

    def command(self, *words: str | Path) -> list[str | Path]:
        return [*self.program, *words]

    def spawn(self, argv: Sequence[str | Path], **popen: Any) -> subprocess.Popen[Any]:
        """Agent and engine get a session, to be signalled together and to outlive the demo."""
        return super().spawn(argv, start_new_session=True, **popen)

    def start(self, command: Sequence[str | Path] = (), folder: Path = ROOT) -> Self:
        return super().start(command or self.command("up", "--config"), folder)

    def kill(self) -> None:
        assert self.process is not None
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


def request(path: Path, method: str, target: str) -> dict[str, Any]:
    with contextlib.closing(UnixConnection(path)) as connection:
        connection.request(method, target)
        value: dict[str, Any] = json.loads(connection.getresponse().read())
        return value


def stream(
    path: Path,
    prompt: str | list[int],
    tokens: int = ANSWER_TOKENS,
    timeout_s: float = 60,
    **options: Any,
) -> Iterator[dict[str, Any]]:
    """The chunks of a streamed chat completion, or of a plain one if the prompt is tokens."""
    is_chat = isinstance(prompt, str)
    target = "/v1/chat/completions" if is_chat else "/v1/completions"
    body = {
        "model": MODEL,
        **({"messages": [{"role": "user", "content": prompt}]} if is_chat else {"prompt": prompt}),
        "max_tokens": tokens,
        "temperature": 0,
        "stream": True,
        "stream_options": {"include_usage": True},
        **options,
    }
    with contextlib.closing(UnixConnection(path, timeout_s)) as connection:
        headers = {"Content-Type": "application/json"}
        connection.request("POST", target, json.dumps(body), headers)
        response = connection.getresponse()
        if response.status != 200:
            error = Unavailable if response.status == 503 else Failed
            raise error(f"the request was refused: {response.read().decode()}")
        for line in response:
            if line.startswith(b"data: ") and line.strip() != b"data: [DONE]":
                chunk = json.loads(line[6:])
                if "error" in chunk:
                    raise Failed(f"the answer broke off: {chunk['error']['message']}")
                yield chunk


def coordinator_of(asked: Device, devices: Sequence[Device]) -> Device:
    """Return the device that coordinates a short answer when this one is asked."""
    *_, last = stream(asked.socket, "Hi", 8, model=asked.model, cache_prompt=False)
    return next(each for each in devices if each.name == last["usage"]["x_coeld"]["coordinator"])


def print_now(text: str = "") -> None:
    print(text, flush=True)


def covered(status: dict[str, Any]) -> bool:
    """Does this device know an owner for every expert?"""
    routes = status["node"]["routes"]
    return bool(0 < routes["total"] == routes["covered"])


def settled(devices: Sequence[Daemon], members: int) -> bool:
    """Everybody sees `members` devices and has a model open, and all know the same whole routes."""
    prints = set()
    for device in devices:
        if not ((status := device.status()) and serving(status) and alive(status) == members):
            return False
        prints.add(status["node"]["routes"]["fingerprint"])
    return len(prints) == 1


def wait_settled(devices: Sequence[Daemon], members: int = 0, since: float | None = None) -> float:
    """Wait until the swarm can answer. Return the time from `since` or now, on its own clock."""
    first = devices[0]
    since = first.now() if since is None else since

    def is_settled() -> bool:
        _check_running(devices)
        return settled(devices, members or len(devices))

    what = f"the devices did not organise themselves: see {first.folder.parent}/*/log.txt"
    until(is_settled, what, within_s=ORGANISE_S_MAX, poll_s=0.1, clock=first)
    return first.now() - since


def drain(devices: Sequence[Daemon], within_s: float = DRAIN_S_MAX) -> None:
    """Wait until these devices are one swarm, and have no `pending_work`. Raises Failed."""
    work = partial(pending_work, devices)
    until(lambda: not work(), work, within_s=within_s, poll_s=0.5, clock=devices[0])


wait_quiet = drain


def pending_work(devices: Sequence[Daemon]) -> str:
    """Name some background work that is under way or due, or return "". A round that waits for
    the end of a grace period is not due yet."""
    _check_running(devices)
    views = set()
    for device in devices:
        if not ((status := device.status()) and serving(status) and alive(status) == len(devices)):
            return f"{device.name} is joining"
        code, auction = device.request("GET", "/auction")
        last, routes = code == 200 and auction["round"], status["node"]["routes"]
        members = [each for each in status["node"]["members"] if each["status"] == "alive"]
        work = {
            "measures links": members[1:] and not all(each["probed"] for each in members),
            "awaits a round": not last or last["open"] or auction["round_due"],
            "changes its layout": last and last["number"] != routes["epoch"],
            "awaits loads or releases": any(each["serving"] != each["claimed"] for each in members),
            "fetches weights": status["weights"]["fetching"],
            "copies KV pages": (status["engine"]["stats"] or {}).get("copying", True),
        }
        if found := [what for what, is_pending in work.items() if is_pending]:
            return f"{device.name} {', '.join(found)}"
        views.add((routes["fingerprint"], *(each["serving"] for each in members)))
    return "gossip is spreading" if len(views) > 1 else ""


def _check_running(devices: Sequence[Daemon]) -> None:
    for device in devices:
        if device.process and not device.up:
            raise Failed(f"{device.name} has exited: see {device.folder}/log.txt")


def lots_served(device: Device) -> int:
    """By the device's own account."""
    node = (device.status() or {"node": {"me": "", "members": []}})["node"]
    return sum(member["serving"] for member in node["members"] if member["node"] == node["me"])


def evict(paths: list[Path]) -> None:
    """Drop these files from the page cache."""
    for path in paths:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def free_ports(count: int) -> list[int]:
    """Reserve ports until this process ends. Each stays bound, so the kernel gives it to nobody
    else. It refuses connections until a server with SO_REUSEADDR listens on it."""
    ports = []
    for _ in range(count):
        sock = socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(("", 0))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        ports.append(sock.getsockname()[1])
        sock.detach()
    return ports


def budget_mb(count: int, model: str = MODEL, backend: str = "native") -> int:
    """Whole megabytes with which all devices but one hold the model, and one alone does not."""
    manifest = Store(Path(os.environ["COELD_STORE"])).manifest(model)
    layers = manifest.shape.layers
    share = layers * 3 // 5 if count == 2 else math.ceil(layers / (count - 1))
    layer_bytes = manifest.shape.experts * manifest.demand().lot_bytes
    factor = 1.0
    if backend == "onnxruntime":  # a standby on disk would run on the native kernels
        factor = memory_factor(manifest)
        share = share if count == 2 else math.ceil(2 * layers / count) + 2
    return math.ceil(factor * (manifest.demand().trunk_bytes + share * layer_bytes) / 1e6)


def encoder_bytes() -> int:
    """Return the size of the store's embedding models and rerankers, which every device fetches."""
    encoders = Encoders(Store(Path(os.environ["COELD_STORE"])))
    return sum(encoders.manifest(name).bytes for name in encoders.names())


def install(model: str) -> None:
    if model not in Store(Path(os.environ["COELD_STORE"])).names():
        subprocess.run([COELD, "model", "add", model], check=True, stdout=sys.stderr)


def new_key() -> swarm_key.SwarmKey:
    return swarm_key.SwarmKey("demo", swarm_key.new_key())


def divided_swarm(
    folder: Path, count: int, threads: int, backend: str = "native", model: str = GRANITE
) -> list[Device]:
    """Configured, encrypted devices, none of which can hold the model alone."""
    key, ports, size = new_key(), free_ports(count), budget_mb(count, model, backend)
    numbers = range(1, count + 1)
    devices = [
        Device(n, folder / f"device-{n}", model=model, key=key, backend=backend) for n in numbers
    ]
    for device, port in zip(devices, ports, strict=True):
        device.configure(port, ports[0], size, threads)
    return devices


def check_swarm(devices: list[Device]) -> None:
    """Raises Failed unless every device is encrypted and holds only a part of the model."""
    for device in devices:
        status = request(device.socket, "GET", "/status")
        if not status["network"]["encrypted"]:
            raise Failed(f"{device.name} is not encrypted")
        if lots_served(device) >= status["node"]["routes"]["total"]:
            raise Failed(f"{device.name} holds the whole model")


@contextlib.contextmanager
def configured(
    folder: Path,
    budgets_mb: Sequence[int],
    store: Store | None = None,
    kind: type[Device] = Device,
    settings: dict[str, Section] | None = None,
    **fields: Any,
) -> Iterator[list[Any]]:
    """Yield a device with these `fields` for each budget, not yet started. Stop them at the end."""
    ports = free_ports(len(budgets_mb))
    devices = [kind(n, folder / f"d{n}", **fields) for n in range(1, len(ports) + 1)]
    for device, port, size_mb in zip(devices, ports, budgets_mb, strict=True):
        device.configure(port, ports[0], size_mb, threads=1)
        device.set(**settings or {})
        if store:
            device.set(device={"store_dir": store.root})
    try:
        yield devices
    finally:
        stop(devices)


def start(devices: Sequence[Daemon]) -> float:
    """Start those that do not run, and return the seconds until the swarm can answer."""
    for device in devices:
        if not device.up:
            device.start()
    return wait_settled(devices)


def stop(devices: Sequence[Device]) -> None:
    """Stops all, even if one raises Failed."""
    with contextlib.ExitStack() as stopping:
        for device in devices:
            device.terminate()
        for device in reversed(devices):
            stopping.callback(device.stop)
