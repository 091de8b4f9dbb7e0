"""Runs scripts/deploy against hosts that are folders, without SSH or root.

Its files run unchanged, except that absolute paths lie under the host's folder. `FolderHost`
stands in for the programs that they call, apart from tar. tests/installed uses the real ones.
"""

import io
import json
import os
import platform
import re
import shlex
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zipfile import ZipFile

import pytest

from lab.daemons.agents import ROOT

BROKEN = "+broken"
"""A version with this ending starts, but systemd counts a restart."""
POLL_S = 0.02


class LaptopOff(BaseException):
    """Ends scripts/deploy at once, without its error handling."""


def power_off() -> None:
    raise LaptopOff


def _version_of(python: str) -> str:
    return Path(python).parts[-3].partition("-")[0]


class FolderHost(ABC):
    """A subclass provides the service. `source` is the tree whose scripts run."""

    def __init__(self, root: Path, source: Path = ROOT) -> None:
        self.root, self.name, self.source = root, root.name, source
        self.home = root / "usr/local/lib/coeld"
        self.state, self.settings = root / "var/lib/coeld", root / "etc/coeld/agent.toml"
        self.units = root / "etc/systemd/system"
        for folder in self.home, self.state, self.units, root / "run/systemd/system":
            folder.mkdir(parents=True)
        self.pip_commands: list[list[str]] = []
        self.pythons: dict[str, str] = {}
        """Maps each step to the Python that last had to run it."""
        self.checks: list[dict[str, str]] = []
        """`coeld doctor --json` prints these."""
        self.after: dict[str, Callable[[], object]] = {}
        """Holds functions that run once, after the step of that name."""
        script = source / "scripts/deploy_host.py"
        text = re.sub(r'"/(?=(usr|etc|run|var)/)', f'"{root}/', script.read_text())
        self.script: dict[str, Any] = {"__name__": "deploy_host"}
        exec(compile(text, script, "exec"), self.script)
        self.script["run"] = self._run
        self.script["os"] = SimpleNamespace(**vars(os) | {"sync": lambda: None})

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def stop(self) -> None: ...

    @abstractmethod
    def coeld(self, *words: str, given: str = "") -> str: ...

    @abstractmethod
    def protocols(self, version: str) -> str:
        """Return the gossip, engine and numerics versions of a release, separated by spaces."""

    @property
    def version(self) -> str:
        """Return the version that the launcher starts."""
        return _version_of((self.home / "coeld").read_text())

    def install(self, python: str) -> None:
        """Write the launcher and the unit, like `coeld service install`."""
        (self.home / "coeld").write_text(python)
        (self.units / "coeld.service").write_text(f"ExecStart={self.home}/coeld up")

    def _run(self, *command: str | Path, given: str = "", accepted: object = None) -> str:
        program, *words = map(str, command)
        match Path(program).name, words:
            case "tar", _:
                return subprocess.check_output(command, stderr=subprocess.PIPE, text=True).strip()
            case "systemctl", ["start", *_]:
                self.start()
            case "systemctl", ["stop", *_]:
                self.stop()
            case "systemctl", ["show", *_]:
                return str(int(self.version.endswith(BROKEN)))
            case "coeld", ["--version"]:
                return f"coeld {self.version}"
            case "coeld", ["doctor", *_]:
                return json.dumps(self.checks)
            case "coeld", _:
                return self.coeld(*words, given=given)
            case "pip", _:
                self.pip_commands.append(words)
            case _, ["-m", "venv", *_, folder]:
                Path(folder).mkdir(parents=True, exist_ok=True)
            case "python", ["-I", "-c", code] if code == self.script.get("READ_PROTOCOLS"):
                version = _version_of(program) if "/releases/" in program else self.version
                return f"{version} {self.protocols(version)}"
            case "python", ["-I", "-c", *_]:
                return "off"  # engine.gpu
            case "python", [*_, "service", "install"]:
                self.stop()
                self.install(program)
                self.start()
            case name, _:
                assert name in ("systemctl", "journalctl"), command
        return ""


def wheel_path(host: FolderHost, version: str) -> Path:
    return host.root / f"coeld-{version}-py3-none-linux_{platform.machine()}.whl"


def deploy(hosts: Sequence[FolderHost], version: str, *options: str) -> tuple[bool, str]:
    """Deploy a wheel of that version. Return whether it succeeded, and what it printed."""
    path = hosts[0].source / "scripts/deploy.py"
    script: dict[str, Any] = {"__name__": "deploy", "__file__": str(path)}
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(path.parent)
        exec(compile(path.read_text(), path, "exec"), script)
    for name in [name for name in sys.modules if name.startswith("deploy_")]:
        sys.modules.pop(name).POLL_S = POLL_S  # the next call may use another tree's modules
    by_name = {host.name: host for host in hosts}

    class Host(script["Host"]):
        def close(self) -> None:
            """There is no connection."""

        def _shell(self, command: str, given: str = "") -> str:
            if command == "id -u":
                return "0"
            host, request = by_name[self.name], json.loads(given)
            host.pythons[request["step"]] = shlex.split(command)[-4]
            try:
                result = host.script[request["step"]](**request["arguments"])
                host.after.pop(request["step"], lambda: None)()
            except SystemExit as exc:
                raise script["DeployError"](f"{self.name}: {exc}") from None
            return json.dumps(result)

    script.update(Host=Host)
    wheel = wheel_path(hosts[0], version)
    ZipFile(wheel, "a").close()
    output, error = io.TextIOWrapper(io.BytesIO(), "utf-8"), None
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(output):
        patch.setattr(sys, "argv", ["deploy", f"--wheel={wheel}", *options, *by_name])
        try:
            script["main"]()
        except (SystemExit, LaptopOff) as exc:
            error = exc
    output.seek(0)
    return error is None, f"{output.read()}{error or ''}"
