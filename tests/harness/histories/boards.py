"""A real daemon with its own store and ports, on a host that scripts/deploy can upgrade."""

import http.client
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import psutil

from lab import isolation
from lab.daemons import steady_host
from lab.daemons.agents import ROOT, Daemon
from lab.daemons.loop_guard import guarded
from lab.daemons.python_path import with_site
from lab.waiting import Failed, until
from tests.harness.deploy_hosts import FolderHost

WAIT_S = 60.0


class CommandFailed(AssertionError):
    """A `coeld` command has explained an error and exited with 1."""


def eventually(check: Callable[[], object]) -> None:
    """Repeat a check until it raises nothing."""
    errors = []

    def passes() -> bool:
        try:
            check()
        except (AssertionError, OSError, http.client.HTTPException) as error:
            errors[:] = [error]
            return False
        return True

    try:
        until(passes, poll_s=0.5)
    except Failed:
        raise errors[0] from None


@cache
def _output(source: Path, code: str) -> str:
    return subprocess.check_output([sys.executable, "-c", code], cwd=source, text=True)


class ForkServer:
    """Starts the commands of one source tree."""

    def __init__(self, source: Path) -> None:
        self.source, self._lock = source, threading.Lock()
        inherited = {name: text for name, text in os.environ.items() if "COELD_" not in name}
        server = Path(__file__).with_name("fork_server.py")
        command = ["env", f"PYTHONPATH={source}", sys.executable, "-P", server]
        command = with_site(with_site(command, isolation.SITE), steady_host.SITE)
        if Daemon.loop_guard and source == ROOT:
            command = guarded(command, Daemon.loop_guard)
        self.process = subprocess.Popen(
            command,
            env=inherited | {"OPENBLAS_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,  # it must outlive a signal to the test, to kill the daemons
        )

    def fork(self, **request: object) -> int:
        with self._lock:
            print(json.dumps(request), file=self.process.stdin, flush=True)
            return int(self.process.stdout.readline())


class Board(FolderHost):
    """Version 1 runs the first of `servers`, and every later version the last."""

    def __init__(
        self, root: Path, servers: list[ForkServer], ports: tuple[int, int], neighbours: list[int]
    ) -> None:
        super().__init__(root, servers[-1].source)
        self._servers, self._pid = servers, 0
        self.port, self._api_port = ports
        self.store = self.state / "store"
        self._daemon = Daemon(
            root,
            self.store,
            device={"state_dir": str(self.state)},
            memory={"budget_mb": 200},
            engine={"threads": 1},
            api={"tcp_port": self._api_port},
            network={"host": "localhost", "mqtt_port": self.port},
            swarm={"name": f"s{self.port}", "neighbours": [f"127.0.0.1:{n}" for n in neighbours]},
        )
        self._daemon.set(swarm={"silence_ms": None})  # members miss a removed device by its silence
        self.script["SOCKET"] = str(self._daemon.socket)
        self.install(f"{self.home}/releases/1-python/bin/python")
        self._daemon.seed_identity()

    @property
    def running(self) -> bool:
        return self._pid > 0 and psutil.pid_exists(self._pid)

    def output(self, name: str) -> str:
        path = self.root / name
        return path.read_text() if path.exists() else ""

    def start(self) -> None:
        """Return when the daemon answers. Raises CommandFailed if it refuses to start."""

        def check() -> None:
            assert self._daemon.status() or not self.running, f"{self.name} does not start"

        logged = len(self.output("daemon.err"))
        self._pid = self._fork("daemon", "up")
        eventually(check)
        if not self.running:
            raise CommandFailed(f"{self.name} has exited: {self.output('daemon.err')[logged:]}")

    def stop(self) -> None:
        if self.running:
            os.kill(self._pid, signal.SIGTERM)
            self._wait(self._pid)
            assert self.output("daemon.status") == "0", f"{self.name} did not stop cleanly"

    def kill(self) -> None:
        if self.running:
            with suppress(ProcessLookupError):
                os.killpg(self._pid, signal.SIGKILL)
            self._wait(self._pid)

    def coeld(self, *words: str, given: str = "") -> str:
        for suffix, text in ("in", given), ("out", ""), ("err", ""):
            (self.root / f"command.{suffix}").write_text(text)
        self._wait(self._fork("command", *words))
        status, out, err = (self.output(f"command.{each}") for each in ("status", "out", "err"))
        if status != "0":
            failure = CommandFailed if status == "1" else RuntimeError
            raise failure(f"{self.name}: coeld {' '.join(words)}\n{out}{err}")
        return out.strip()

    def protocols(self, version: str) -> str:
        source = self._server(version).source
        return _output(source, self.script["READ_PROTOCOLS"]).partition(" ")[2]

    def request(self, path: str, body: Any = None) -> tuple[int, Any]:
        return self._daemon.request("GET" if body is None else "POST", path, body)

    def status(self) -> dict[str, Any]:
        return self.request("/status")[1]

    def over_tcp(self, method: str, path: str, body: Any = None, key: str = "") -> int:
        """Return the HTTP status."""
        with self.response(method, path, body, key) as response:
            return response.status

    @contextmanager
    def response(
        self, method: str, path: str, body: Any, key: str
    ) -> Iterator[http.client.HTTPResponse]:
        """A request with a key comes through a proxy, and so needs it."""
        headers = {"Authorization": f"Bearer {key}", "X-Forwarded-For": "::1"} if key else {}
        with closing(http.client.HTTPConnection("127.0.0.1", self._api_port, WAIT_S)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            with connection.getresponse() as response:
                yield response

    def _server(self, version: str) -> ForkServer:
        return self._servers[0 if version == "1" else -1]

    def _fork(self, name: str, *words: str) -> int:
        (self.root / f"{name}.status").unlink(missing_ok=True)
        server = self._server(self.version)
        line = [*words, "--config", str(self._daemon.config)]
        return server.fork(words=line, files=f"{self.root}/{name}", version=self.version)

    def _wait(self, pid: int) -> None:
        with suppress(psutil.NoSuchProcess):
            psutil.Process(pid).wait(2 * WAIT_S)
