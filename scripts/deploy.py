"""Installs coeld's service on several machines over SSH, and joins them into one swarm.

Run again, it upgrades: it stages the new version beside the old one on all machines, switches them
together, checks that the swarm answers, and goes back if it does not.
"""

# This runs on the owner's computer, which may have only Python 3.9 and no packages.
from __future__ import annotations

import argparse
import base64
import getpass
import gzip
import io
import json
import re
import shlex
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

ROOT = Path(__file__).resolve().parents[1]
STEPS = Path(__file__).with_name("deploy_host.py").read_text("utf-8")
KEEP_CUDA = ROOT / "coeld/ui/service/cuda_build.py"
SOURCES = ("coeld/**/*", "scripts/version.py", "pyproject.toml", "setup.py", "README.md", "LICENSE")
"""A wheel is built from these files."""
LINKS = {"coeld/catalogue": "models", "coeld/systemd": "systemd"}
"""Some programs unpack these symbolic links as text files."""
RUN_STEP = "import json, sys; REQUEST = json.load(sys.stdin); exec(REQUEST['code'])"
SSH_FAILED, NOT_FOUND = 255, 127
POLL_S = 1.0
HEADER = "# Written by scripts/deploy. Settings for this machine alone belong in agent.env.\n"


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
        offer = "Python 3.12 from conda-forge into /usr/local/lib/coeld"
        if not (yes or (sys.stdin.isatty() and agrees(f"{problem}\nFetch {offer}?"))):
            raise DeployError(f"{problem} Add --yes to fetch {offer}, or name one with --python.")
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


def folder_archive() -> bytes:
    """Pack the sources of an unpacked ZIP. Unchanged files give the same bytes, so that a host
    builds them once."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for path in sorted(path for pattern in SOURCES for path in ROOT.glob(pattern)):
            name = str(path.relative_to(ROOT))
            is_built = name.endswith((".pyc", ".so", "/VERSION"))
            if path.is_file() and not (is_built or name.startswith((*LINKS,))):
                archive.add(path, name)
        for name, target in LINKS.items():
            archive.add(ROOT / target, name)
    return gzip.compress(packed.getvalue(), mtime=0)


def source_archive(commit: str) -> bytes:
    if commit == "HEAD" and not (ROOT / ".git").exists():
        return folder_archive()
    git = ["git", "-C", str(ROOT)]
    try:
        if subprocess.check_output([*git, "status", "--porcelain", "coeld", "models", "systemd"]):
            print("Uncommitted changes are not deployed.")
    except (OSError, subprocess.CalledProcessError):
        raise DeployError(
            f"git cannot read {commit} in {ROOT}. Name a wheel with --wheel."
        ) from None
    try:
        return subprocess.check_output([*git, "archive", "--format=tar.gz", "--", commit])
    except subprocess.CalledProcessError:
        raise DeployError(f"This checkout has no commit {commit}. See `git log`.") from None


def wheel_for(host: Host, source: bytes, wheels: Sequence[Path]) -> dict[str, str]:
    """Return the name and content of a wheel for this host's processor."""
    machine = host.before["machine"]
    if not wheels:
        print(f"Building for {machine} on {host.name} ...")
        return host.step("build", source=base64.b64encode(source).decode())
    for path in wheels:
        if path.match(f"coeld-*_{machine}.whl"):
            return {"name": path.name, "data": base64.b64encode(path.read_bytes()).decode()}
    raise DeployError(f"{host.name}: no --wheel is named coeld-*_{machine}.whl.")


def read_settings(path: Path) -> str:
    """Accept what the daemon does: UTF-8, -16 and -32, with or without a byte-order mark."""
    try:
        return path.read_text(json.detect_encoding(path.read_bytes()))
    except UnicodeError:
        raise DeployError(f"{path} is not Unicode text. Save it as UTF-8.") from None


def version_order(version: str | None) -> list[int]:
    """Versions look like 0.5.0.post20260131120000+g1a2b3c4d, with the time of their commit."""
    return [*map(int, re.findall(r"\d+", (version or "").partition("+")[0]))]


def confirm_downgrade(hosts: Sequence[Host], version: str, ask: bool) -> None:
    newer = [
        f"{host.name} has {host.before['version']}"
        for host in hosts
        if version_order(host.before["version"]) > version_order(version)
    ]
    if not newer:
        return
    print(
        f"Warning: coeld {version} is a downgrade ({', '.join(newer)}).\n"
        "An older version may refuse newer models and aliases, and drop state that it does not "
        "know. With version 0.1.0, the API keys that members share stop working and may be lost."
    )
    if ask and not agrees("Downgrade?"):
        raise DeployError("The downgrade was not confirmed.")


def stage(hosts: Sequence[Host], source: bytes, options: argparse.Namespace) -> list[Host]:
    """Install the release beside the running one. Return the hosts that have to switch."""
    settings = HEADER + read_settings(options.config) if options.config else None
    deployed = (host.before["settings"] for host in hosts)
    shared = settings or next((text for text in deployed if text.startswith(HEADER)), "")
    # A wheel may not load with an older C library than the one that it was built with.
    by_age = sorted(hosts, key=lambda host: version_order(host.before["glibc"]))
    builders = {host.before["machine"]: host for host in reversed(by_age)}
    wheels = {machine: wheel_for(host, source, options.wheel) for machine, host in builders.items()}
    versions = {wheel["name"].split("-")[1] for wheel in wheels.values()}
    if len(versions) > 1:
        raise DeployError(f"The wheels have different versions: {', '.join(sorted(versions))}.")
    (version,) = versions
    confirm_downgrade(hosts, version, ask=sys.stdin.isatty() and not options.yes)
    print(f"Staging coeld {version} on {names(hosts)} ...")

    def stage_on(host: Host) -> Host | None:
        own, wheel = host.before["settings"], wheels[host.before["machine"]]
        keep = bool(settings and own) and not own.startswith(HEADER)
        if keep:
            print(f"{host.name}: its own settings are saved as /etc/coeld/agent.toml.old.")
        kept = {"keep_old": keep, "keep_cuda": KEEP_CUDA.read_text("utf-8")}
        differs = host.step("stage", **wheel, **kept, settings=settings or own or shared)
        return host if differs else None

    return list(filter(None, on_all(hosts, stage_on)))


def save_fallback(hosts: Sequence[Host]) -> None:
    """The release of an interrupted upgrade becomes the fallback only if it passes its check."""
    interrupted = [host for host in hosts if host.before["interrupted"]]
    try:
        wait_for(interrupted, lambda host: host.step("check"), timeout_s=0)
    except DeployError:
        print(f"An upgrade of {names(interrupted)} was interrupted. Its fallback is kept.")
        hosts = [host for host in hosts if host not in interrupted]
    on_all(hosts, lambda host: host.step("save"))


def go_back(hosts: Sequence[Host], timeout_s: float) -> NoReturn:
    def restore(host: Host) -> None:
        if kept := host.step("restore"):
            print(f"{host.name}: the newer settings are saved as {kept}.")

    try:
        on_all(hosts, restore)
    except DeployError as exc:
        raise DeployError(f"{exc}\nGoing back failed too. Repeat this command.") from None
    outcome = "The upgrade failed. All run their previous version again."
    try:
        wait_for(hosts, lambda host: host.step("check"), timeout_s)
    except DeployError as exc:
        outcome = f"{exc}\nThe previous version is back, but fails too. Run `sudo coeld doctor`."
    on_all(hosts, lambda host: host.step("clean"))
    raise DeployError(outcome)


def upgrade(hosts: Sequence[Host], timeout_s: float) -> None:
    """Switch all hosts together. Unless each then does what it did before, switch all back."""
    save_fallback(hosts)
    try:
        print(f"Switching {names(hosts)} ...")
        on_all(hosts, lambda host: host.step("switch"))
        wait_for(hosts, lambda host: host.step("check"), timeout_s)
    except (DeployError, KeyboardInterrupt) as exc:
        print(f"{exc}\nGoing back ...")
        go_back(hosts, timeout_s)
    on_all(hosts, lambda host: host.step("clean"))


def install_and_join(hosts: Sequence[Host], timeout_s: float) -> None:
    """Bring all hosts into the largest swarm among them. A new host joins as soon as it runs, so
    that it fetches the swarm's models and downloads none."""

    def seniority(host: Host) -> tuple[int, bool, bool]:
        return len(host.before["members"]), host.before["encrypted"], host.before["installed"]

    def install(host: Host) -> None:
        if not host.before["installed"]:
            host.step("switch")

    def join(host: Host) -> None:
        install(host)
        host.step("join", token=token["token"], members=members)

    def missing(host: Host) -> str:
        present = first.step("inspect")["present"]
        return "" if host.step("inspect")["node"] in present else f"{first.name} does not see it."

    first = max(hosts, key=seniority)
    install(first)
    members = first.step("inspect")["members"]
    known = {*members, *first.before["members"]}  # one that has left meanwhile stays out
    outside = [host for host in hosts if host is not first and host.before["node"] not in known]
    if outside:
        print(f"Joining {names(outside)} to {first.name} ...")
    elif first.before["installed"]:
        return
    # A single new host founds a swarm too, so that later members share its API keys.
    token = first.step("invite")
    try:
        on_all(outside, join)
        wait_for(outside, missing, timeout_s)
    finally:
        first.step("revoke", token_id=token["id"])


def deploy(hosts: Sequence[Host], options: argparse.Namespace) -> None:
    try:
        source = b"" if options.wheel else source_archive(options.commit)
        on_all(hosts, lambda host: host.connect(options.yes), at_once=1)
        changed = stage(hosts, source, options)
    except (DeployError, OSError) as exc:
        raise DeployError(f"{exc}\nNo service was changed.") from None
    if installed := [host for host in changed if host.before["installed"]]:
        upgrade(installed, options.timeout)
    removed = [host for host in hosts if host.step("inspect")["removed"]]
    if others := [host for host in hosts if host not in removed]:
        install_and_join(others, options.timeout)
    print(*on_all(hosts, lambda host: f"{host.name}: {host.step('inspect')['verdict']}"), sep="\n")
    if removed and others:
        raise DeployError(
            f"Not joined, because `coeld remove` has shut them out: {names(removed)}. To admit one "
            "again, run `sudo coeld leave` on it and repeat this command."
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/deploy", description=__doc__)
    add = parser.add_argument
    add("hosts", nargs="+", metavar="HOST", help="as for ssh, with root or a user who may sudo")
    add("--config", type=Path, metavar="FILE", help="the agent.toml for all; default: unchanged")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--commit", default="HEAD", help="the one to build; default: HEAD")
    source.add_argument(
        "--wheel",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="one for each kind of processor; default: build --commit on a host",
    )
    add("--yes", action="store_true", help="downgrade or fetch Python without asking")
    add("--python", metavar="PATH", help="on all hosts, 3.11 or newer; default: each finds its own")
    add(
        "--timeout",
        type=float,
        default=600.0,
        metavar="SECONDS",
        help="how long the swarm may take to answer again (default: 600)",
    )
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:  # a socket's path must be short
        hosts = [Host(name, options.python, sockets) for name in dict.fromkeys(options.hosts)]
        try:
            deploy(hosts, options)
        except DeployError as exc:
            raise SystemExit(str(exc)) from None
        except KeyboardInterrupt:
            raise SystemExit("Interrupted. The command can be repeated.") from None
        finally:
            for host in hosts:
                host.close()


if __name__ == "__main__":
    main()
