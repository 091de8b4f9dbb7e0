"""The one launcher of real daemons: their settings, node ids, processes and client."""

import contextlib
import http.client
import json
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, Self

import msgspec
import psutil
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from coeld import state_files
from coeld.host.state_dir import Identity, node_of
from coeld.settings.config import Config
from coeld.settings.toml_text import parse_toml
from lab.daemons import steady_host
from lab.daemons.loop_guard import guarded
from lab.daemons.python_path import with_site
from lab.waiting import WAIT_S, Failed, until

ROOT = Path(__file__).resolve().parents[2]
LONG_DEADLINES = {
    "engine": {"call_deadline_ms": 30_000, "patience_s": 30.0},
    "swarm": {"silence_ms": 30_000},
}
DAEMON = (sys.executable, "-m", "coeld", "up", "--config")
Section = dict[str, Any]
"""Holds values of one section of agent.toml. None stands for the product's default."""


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout: float = 60.0) -> None:
        super().__init__("localhost", timeout=timeout)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self.path))


class Daemon:
    """One daemon in its own folder, on loopback. Without a `store`, nothing is written yet."""

    default_command: tuple[str, ...] = DAEMON
    prefix: tuple[str, ...] = ()
    """These words precede the command, such as `Card.prefix`."""
    loop_guard: Path | None = None
    """If this is set, the agent appends here any disk I/O of its event loop."""
    is_steady = False
    """It runs under lab.daemons.steady_host. Tests set this; benchmarks and the demo measure."""
    has_long_deadlines = False
    """Its settings begin with LONG_DEADLINES, so that a busy host does not make it seem silent."""
    default_swarm = "test"
    id_seed = 0
    """Node ids follow from this and the device's name. The planner orders devices by id."""
    wait_s, stop_s, poll_s = WAIT_S, 60.0, 0.1

    def __init__(self, folder: Path, store: Path | None = None, **sections: Section) -> None:
        self.folder, self.name = folder, folder.name
        self.config, self.state = folder / "agent.toml", folder / "state"
        self.socket = folder / "api.sock"
        self.settings: dict[str, Section] = {}
        self.process: subprocess.Popen[bytes] | None = None
        if store is not None:
            self.reset(store, **sections)

    def reset(self, store: Path, **sections: Section) -> None:
        """Replace all settings by those of a device that looks for no others, and `sections`."""
        self.settings = {
            "device": {"name": self.name, "state_dir": self.state, "store_dir": store},
            "memory": {"budget_mb": 1},
            "api": {"socket": self.socket},
            "network": {"mqtt_port": 0},
            "swarm": {"discovery": "off", "name": self.default_swarm},
        }
        if self.has_long_deadlines:
            self.set(**LONG_DEADLINES)
        self.set(**sections)

    def set(self, **sections: Section) -> None:
        """Change settings for the next start. Raises ConfigError for a wrong key, type or range."""
        for name, values in sections.items():
            self.settings[name] = self.settings.get(name, {}) | values
        text = ""
        for name, values in self.settings.items():
            text += f"[{name}]\n"
            for key, value in values.items():
                text += "" if value is None else f"{key} = {json.dumps(value, default=str)}\n"
        parse_toml(text, Config, str(self.config), lambda _config: None)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.config.write_text(text)

    def use_own_store(self) -> Path:
        """Give it an empty store from its next start on."""
        self.set(device={"store_dir": (store := self.folder / "store")})
        return store

    def seed_identity(self) -> None:
        """Give it its seeded node id, unless it has an id."""
        state = Path(self.settings["device"]["state_dir"])
        if not (path := state / "identity.json").exists():
            secret = sha256(f"{self.id_seed} {self.name}".encode()).digest()
            public = Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()
            state.mkdir(mode=0o700, parents=True, exist_ok=True)
            state_files.write(path, msgspec.json.encode(Identity(node_of(public), 0, secret.hex())))

    def now(self) -> float:
        """Seconds on the device's clock, which in a lab may be dilated."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, argv: Sequence[str | Path], **popen: Any) -> subprocess.Popen[Any]:
        """Run a program where this device is."""
        return subprocess.Popen(argv, stdin=subprocess.DEVNULL, **popen)

    def start(self, command: Sequence[str | Path] = (), folder: Path = ROOT) -> Self:
        """Run `command`, with the configuration as its last word, in `folder`."""
        if self.process is None:
            self.seed_identity()
        with (self.folder / "log.txt").open("ab") as log:
            argv = [*(command or self.default_command), str(self.config)]
            argv = with_site(argv, steady_host.SITE) if self.is_steady else argv
            argv = guarded(argv, self.loop_guard) if self.loop_guard else argv
            self.process = self.spawn([*self.prefix, *argv], cwd=folder, stdout=log, stderr=log)
        return self

    @property
    def up(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def log(self) -> str:
        return (self.folder / "log.txt").read_text()

    def request(self, method: str, target: str, body: Any = None) -> tuple[int, Any]:
        """Status and parsed answer; `body` is JSON, or bytes as they are."""
        data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        timeout_s = 60.0 if method == "GET" else 120.0  # a busy machine generates slowly
        with contextlib.closing(UnixConnection(self.socket, timeout_s)) as connection:
            connection.request(method, target, data)
            response = connection.getresponse()
            return response.status, json.loads(response.read())

    def status(self) -> dict[str, Any] | None:
        try:
            code, status = self.request("GET", "/status")
        except (OSError, http.client.HTTPException, ValueError):
            return None
        return None if code == 503 else status

    def wait(self, wanted: Callable[[dict[str, Any]], object] = bool, within_s: float = 0) -> Any:
        """Return the first status that is as wanted. Raises Failed."""

        def describe() -> str:
            return f"{self.name}: {json.dumps(self.status())}\n{self.log}"

        def found() -> dict[str, Any] | None:
            if (status := self.status()) and wanted(status):
                return status
            if not self.up:
                raise Failed(f"{self.name} has exited:\n{self.log}")
            return None

        limit_s = within_s or self.wait_s
        return until(found, describe, within_s=limit_s, poll_s=self.poll_s, clock=self)

    def children(self, with_workers: bool = False) -> list[psutil.Process]:
        """Return the engine and any job. The engine's workers come and go by themselves."""
        assert self.process is not None
        return psutil.Process(self.process.pid).children(recursive=with_workers)

    def terminate(self, number: signal.Signals = signal.SIGTERM) -> None:
        """The device hands over what others need, unless they stop as well."""
        if self.process is not None:
            self.process.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> tuple[int, float]:
        """Return the exit status, and the seconds it took. Raises Failed."""
        began_s = self.now()
        self.terminate(number)
        try:
            what = f"{self.name} does not stop"
            until(lambda: not self.up, what, within_s=self.stop_s, poll_s=0.02, clock=self)
        except Failed:
            self.kill()
            raise
        return self.process.returncode if self.process else 0, self.now() - began_s

    def kill(self) -> None:
        """kill -9 of agent and engine."""
        victims = self.children(with_workers=True)
        assert self.process is not None
        self.process.kill()
        for victim in victims:
            with contextlib.suppress(psutil.NoSuchProcess):
                victim.kill()
        self.process.wait(20)


@contextlib.contextmanager
def running(*devices: Daemon, command: tuple[str, ...] = ()) -> Iterator[None]:
    """Start them; kill whatever is left at the end."""
    try:
        for device in devices:
            device.start(command)
        yield
    finally:
        for device in devices:
            if device.up:
                device.kill()


def serving(status: dict[str, Any]) -> bool:
    """The engine has the model open and everything is covered."""
    routes = status["node"]["routes"]
    return bool(status["engine"]["model"]) and routes["covered"] == routes["total"] > 0


def alive(status: dict[str, Any]) -> int:
    return sum(member["status"] == "alive" for member in status["node"]["members"])
