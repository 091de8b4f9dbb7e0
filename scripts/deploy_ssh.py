"""Runs the steps of deploy_host.py on the hosts of scripts/deploy, over SSH."""

from __future__ import annotations

import getpass
import json
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

STEPS = Path(__file__).with_name("deploy_host.py").read_text("utf-8")
RUN_STEP = "import json, sys; REQUEST = json.load(sys.stdin); exec(REQUEST['code'])"
SSH_FAILED, NOT_FOUND = 255, 127
POLL_S = 1.0


class DeployError(Exception):
    """Says what failed, with one line or paragraph for each host."""


class Host:
    """Runs the steps of deploy_host.py on one machine, as root."""

    def __init__(self, name: str, python: str | None, sockets: str) -> None:
        """Without `python`, the host finds its own."""
        self.name, self._python = name, python
        options = (
            *("ConnectTimeout=10", "ServerAliveInterval=10"),
            *("ControlMaster=auto", f"ControlPath={sockets}/%C", "ControlPersist=30m"),
        )
        self._ssh = ["ssh", "-T", *(f"-o{option}" for option in options)]
        self._sudo, self._password = "", ""
        self.before: dict[str, Any] = {}
        """Holds the result of `inspect` before any change."""
        self.staged: dict[str, Any] = {}
        """Holds the result of `stage`."""
        self.saved: dict[str, Any] | None = None
        """Holds the result of `save` while the host has an unfinished upgrade."""

    def connect(self, yes: bool) -> None:
        """Log in, which may ask for passwords, and unless `yes`, whether to fetch Python."""
        if self._shell("id -u") != "0":
            self._sudo = "sudo -n"
            if self._shell("sudo -k -n true && echo yes || echo no") == "no":
                if not sys.stdin.isatty():
                    raise DeployError(f"{self.name}: sudo needs a password, and so a terminal.")
                self._sudo = "sudo -k -S -p ''"
                self._password = getpass.getpass(f"sudo password on {self.name}: ") + "\n"
        self._python = self._python or self.step("find_python") or self._fetch_python(yes)
        self.before = self.step("inspect")
        self.saved = self.before["saved"]

    def close(self) -> None:
        subprocess.run([*self._ssh, "-Oexit", "--", self.name], capture_output=True, check=False)

    def step(self, step: str, **arguments: Any) -> Any:
        """Files and tokens travel on standard input, where no other user can read them."""
        request = json.dumps({"code": STEPS, "step": step, "arguments": arguments})
        # Unlike sudo, env has an exit status of its own for a missing program.
        words = "env", self._python or "python3", "-I", "-c", RUN_STEP
        command = f"{self._sudo} {shlex.join(words)}"
        return json.loads(self._shell(command, self._password + request))

    def _fetch_python(self, yes: bool) -> str:
        problem = f"{self.name}: coeld needs Python 3.11 to 3.14, and none was found."
        offer = "Python 3.14 from conda-forge into /usr/local/lib/coeld"
        if not (yes or (sys.stdin.isatty() and agrees(f"{problem}\nFetch {offer}?"))):
            advice = f"Agree in a terminal to fetch {offer}, or name one with --python."
            raise DeployError(f"{problem} {advice}")
        print(f"Fetching Python on {self.name} ...")
        return self.step("fetch_python")

    def _shell(self, command: str, given: str = "") -> str:
        """Return the last line of the output: a login script may print others."""
        words = [*self._ssh, "--", self.name, command]
        done = subprocess.run(words, input=given, capture_output=True, text=True, errors="replace")
        if done.returncode == NOT_FOUND and given and not self._python:
            raise DeployError(f"{self.name}: it has no Python. Run there: sudo apt install python3")
        if done.returncode:
            what = " cannot be reached" if done.returncode == SSH_FAILED else ""
            raise DeployError(
                f"{self.name}{what}: {done.stderr.strip() or 'the connection ended.'}"
            )
        return done.stdout.strip().rpartition("\n")[2]


def agrees(question: str) -> bool:
    print(f"{question} [y/N] ", end="", flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def confirm(question: str, yes: bool) -> bool:
    """Ask only in a terminal, and not if the owner has given --yes."""
    return yes or not sys.stdin.isatty() or agrees(question)


def on_all(hosts: Sequence[Host], act: Callable[[Host], Any], at_once: int = 64) -> list[Any]:
    """Return the result for each host, or raise the errors of all."""
    errors = []

    def attempt(host: Host) -> Any:
        try:
            return act(host)
        except DeployError as exc:
            return errors.append(str(exc))

    with ThreadPoolExecutor(at_once) as pool:
        results = list((pool.map if at_once > 1 else map)(attempt, hosts))
    if errors:
        raise DeployError("\n".join(sorted(errors)))
    return results


def wait_for(hosts: Sequence[Host], lacks: Callable[[Host], str], timeout_s: float) -> None:
    """Ask each host what it still lacks, until that is nothing."""
    deadline = time.monotonic() + timeout_s
    while True:
        found = on_all(hosts, lambda host: (host, lacks(host)))
        hosts = [host for host, reason in found if reason]
        if not hosts:
            return
        if time.monotonic() >= deadline:
            reasons = (f"{host.name}: {reason}" for host, reason in found if reason)
            raise DeployError("\n".join([f"After {timeout_s:.0f} s (--timeout):", *reasons]))
        time.sleep(POLL_S)


def names(hosts: Sequence[Host]) -> str:
    return ", ".join(host.name for host in hosts)
