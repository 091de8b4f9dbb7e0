"""Installs coeld's service on several machines over SSH, and joins them into one swarm.

Run again, it upgrades: it stages the new version beside the old one on all machines, switches them
one at a time if the versions can work together, and goes back if the swarm stops answering.
"""

# This file and its imports run on the owner's computer, which may have only Python 3.9 and no
# packages.
from __future__ import annotations

import argparse
import base64
import gzip
import io
import json
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from pathlib import Path

from deploy_ssh import DeployError, Host, confirm, names, on_all, wait_for
from deploy_upgrade import upgrade

ROOT = Path(__file__).resolve().parents[1]
KEEP_CUDA = ROOT / "coeld/ui/service/cuda_build.py"
SOURCES = ("coeld/**/*", "scripts/version.py", "pyproject.toml", "setup.py", "README.md", "LICENSE")
"""A wheel is built from these files."""
LINKS = {"coeld/catalogue": "models", "coeld/systemd": "systemd"}
"""Some programs unpack these symbolic links as text files."""
HEADER = "# Written by scripts/deploy. Settings for this machine alone belong in agent.env.\n"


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
    """Versions look like 0.6.0.post20260131120000+g1a2b3c4d, with the time of their commit."""
    return [*map(int, re.findall(r"\d+", (version or "").partition("+")[0]))]


def confirm_downgrade(hosts: Sequence[Host], version: str, yes: bool) -> None:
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
        "know."
    )
    if not confirm("Downgrade?", yes):
        raise DeployError("The downgrade was not confirmed.")


def stage(hosts: Sequence[Host], source: bytes, options: argparse.Namespace) -> None:
    """Install the release beside the running one."""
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
    confirm_downgrade(hosts, version, options.yes)
    print(f"Staging coeld {version} on {names(hosts)} ...")

    def stage_on(host: Host) -> None:
        own, wheel = host.before["settings"], wheels[host.before["machine"]]
        keep = bool(settings and own) and not own.startswith(HEADER)
        if keep:
            print(f"{host.name}: its own settings are saved as /etc/coeld/agent.toml.old.")
        kept = {"keep_old": keep, "keep_cuda": KEEP_CUDA.read_text("utf-8")}
        host.staged = host.step("stage", **wheel, **kept, settings=settings or own or shared)

    on_all(hosts, stage_on)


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


def print_findings(hosts: Sequence[Host]) -> None:
    """Print the problems and suggestions of `coeld doctor`, each once with all its hosts."""
    found_on: dict[str, list[Host]] = {}
    for host, findings in zip(hosts, on_all(hosts, lambda host: host.step("findings"))):  # noqa: B905 - Python 3.9
        for finding in findings:
            found_on.setdefault(finding, []).append(host)
    if found_on:
        print("\nFindings of `coeld doctor`:")
    for finding, affected in found_on.items():
        print(f"{names(affected)}: {finding}")


def deploy(hosts: Sequence[Host], options: argparse.Namespace) -> None:
    try:
        source = b"" if options.wheel else source_archive(options.commit)
        on_all(hosts, lambda host: host.connect(options.yes), at_once=1)
        stage(hosts, source, options)
    except (DeployError, OSError) as exc:
        raise DeployError(f"{exc}\nNo service was changed.") from None
    upgrade([host for host in hosts if host.before["installed"]], options)
    removed = [host for host in hosts if host.step("inspect")["removed"]]
    if others := [host for host in hosts if host not in removed]:
        install_and_join(others, options.timeout)
    print(*on_all(hosts, lambda host: f"{host.name}: {host.step('inspect')['verdict']}"), sep="\n")
    print_findings(hosts)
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
    add("--yes", action="store_true", help="answer all questions with yes")
    add("--together", action="store_true", help="restart all hosts at once, not one at a time")
    add("--python", metavar="PATH", help="on all hosts, 3.11 or newer; default: each finds its own")
    add(
        "--timeout",
        type=float,
        default=600.0,
        metavar="SECONDS",
        help="how long the swarm may take to answer again after a restart (default: 600)",
    )
    add(
        "--drain-timeout",
        type=float,
        default=300.0,
        metavar="SECONDS",
        help="how long to wait for a host's running answers before its restart (default: 300)",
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
            raise SystemExit("Interrupted. Repeat the command to resume.") from None
        finally:
            for host in hosts:
                host.close()


if __name__ == "__main__":
    main()
