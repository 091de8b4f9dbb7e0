"""The steps of scripts/deploy that run on a host, as root and with the standard library alone.

deploy_ssh.py sends this file with REQUEST, which names a step. The step prints its result as JSON,
or exits with a message. Each can be repeated. `find_python` and `fetch_python` run with the
system's Python, which may be too old for coeld, and the others with the one that they return.
"""

from __future__ import annotations

import base64
import fcntl
import hashlib
import http.client
import importlib.util
import json
import os
import platform
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlretrieve
from zipfile import BadZipFile, ZipFile

HOME = Path("/usr/local/lib/coeld")
LAUNCHER = HOME / "coeld"
RELEASES = HOME / "releases"
WHEELS = HOME / "wheels"
PYTHON = HOME / "python"
"""Holds the Python that was fetched for a system without a suitable one."""
STAGED = HOME / "staged"
"""Holds the next agent.toml, and a link to the next release."""
ROLLBACK = HOME / "rollback"
"""Holds the files that a switch replaces, and what the device could do before it."""
EXPECTED = ROLLBACK / "expected.json"
"""Exists from `save` until the upgrade has passed its check or was undone."""
UNITS = Path("/etc/systemd/system")
SETTINGS = Path("/etc/coeld/agent.toml")
PROGRAM = Path("/usr/local/bin/coeld")
REPLACED = (
    *(LAUNCHER, PROGRAM, SETTINGS, UNITS / "coeld.service", UNITS / "coeld.socket"),
    *(UNITS / f"coeld.service.d/coeld-{name}.conf" for name in ("store", "gpu")),
    UNITS / "coeld.socket.d/group.conf",
)
"""A switch writes these files, and a rollback restores no others. An earlier copy of the daemon's
state would readmit removed devices and revive revoked keys."""
SOCKET = "/run/coeld/coeld.sock"
LOCK = "coeld/constraints.txt"
"""Pins the dependencies, in a source tree and in its wheel. Early releases have none."""
STATUS_S, ANSWER_S = 10, 60
PIP_VARIABLES = {"PIP_EXTRA_INDEX_URL": " "}
"""Makes pip use only its main index, as in coeld/ui/service/rebuild.py."""
PYTHON_MINORS = range(11, 15)
DESCRIBE_PYTHON = """
import os, sys
print(sys.version_info[1], os.path.realpath(sys._base_executable))
"""
MICROMAMBA = "https://github.com/mamba-org/micromamba-releases/releases/latest/download"
CHECK_SETTINGS = """
import sys
from pathlib import Path
from coeld.errors import ConfigError
from coeld.settings import config
config.SYSTEM_FILE = Path(sys.argv[1])
try:
    print(config.load_system({}).engine.gpu)
except ConfigError as exc:
    sys.exit(str(exc))
"""
READ_PROTOCOLS = """
import coeld
from coeld.engine.parallel.transport import frames
from coeld.wire import records
print(coeld.__version__, records.VERSION, frames.VERSION, frames.NUMERICS, records.LEVEL)
"""


def run(*command: str | Path, given: str = "", accepted: Collection[int] = (0,)) -> str:
    env = {**os.environ, **PIP_VARIABLES}
    done = subprocess.run(
        command, input=given, env=env, capture_output=True, text=True, errors="replace"
    )
    if done.returncode not in accepted:
        lines = (done.stderr or done.stdout).strip().splitlines()
        sys.exit("\n  ".join(lines[-15:]) or f"{command[0]} exited with {done.returncode}.")
    return done.stdout.strip()


def request(path: str, body: dict[str, Any] | None = None) -> tuple[int, Any]:
    """Return the HTTP status and the reply of the daemon; 503 if it gives none."""
    connection = http.client.HTTPConnection("localhost")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        try:
            connection.sock.settimeout(ANSWER_S if body else STATUS_S)
            connection.sock.connect(SOCKET)
            connection.request("POST" if body else "GET", path, body and json.dumps(body))
            response = connection.getresponse()
            return response.status, json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as exc:
            return 503, {"error": {"message": f"the service does not answer ({exc})."}}


def device() -> dict[str, Any]:
    """Summarize /status. `model` is the open chat model, if it can answer."""
    code, status = request("/status")
    if code != 200:
        unknown = dict.fromkeys(("node", "version", "model", "engine_restarts"))
        alone = {"members": [], "names": {}, "present": {}, "encrypted": False, "removed": False}
        return unknown | alone | {"verdict": status["error"]["message"]}
    node, network = status["node"], status.get("network", {})
    verdict = status.get("verdict", {"state": "ready", "summary": ""})  # early releases have none
    present = {one["node"]: one["name"] for one in node["members"] if one["status"] == "alive"}
    roster = {one["node"]: one["name"] for one in network.get("members", ())}
    return {
        "node": node["me"],
        "version": status["versions"]["coeld"],
        "model": verdict["state"] in ("ready", "degraded") and status["engine"]["model"],
        "engine_restarts": status["engine"]["restarts"],
        "members": sorted({*present, *roster}),
        "names": roster | present,
        "roster": [*roster],
        "present": present,
        "encrypted": network.get("encrypted", False),
        "removed": bool(network.get("excluded_by")),
        "verdict": f"{verdict['state']}: {verdict['summary']}",
    }


def text_of(path: Path) -> str:
    return path.read_text(json.detect_encoding(path.read_bytes())) if path.exists() else ""


def empty(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(0o700, parents=True)


def apt_install(*packages: str) -> None:
    if not shutil.which("apt-get"):
        sys.exit(f"install what Debian calls {' and '.join(packages)}.")
    apt = "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qy", "-oDPkg::Lock::Timeout=300"
    subprocess.run([*apt, "update"], capture_output=True, check=False)  # old lists may do
    run(*apt, "install", "--no-install-recommends", *packages)


def new_environment(folder: Path) -> None:
    if importlib.util.find_spec("ensurepip") is None:
        is_default = os.path.realpath(sys.executable) == os.path.realpath("/usr/bin/python3")
        apt_install("python3-venv" if is_default else f"python3.{sys.version_info.minor}-venv")
    run(sys.executable, "-m", "venv", "--clear", folder)


def constraints(wheel: Path) -> list[str]:
    """Return pip's options for the wheel's own lock file."""
    try:
        with ZipFile(wheel) as files:
            return ["--constraint", files.extract(LOCK, STAGED)] if LOCK in files.namelist() else []
    except BadZipFile:
        sys.exit(f"{wheel.name} is damaged. Copy or build it again.")


def in_use(release: Path) -> bool:
    """Version 0.1.0 has no launcher, and names its environment in the unit."""
    return f"{release}/" in text_of(LAUNCHER) + text_of(UNITS / "coeld.service")


def installed_version() -> str | None:
    """Return the version of a service that does not answer, if its command still runs."""
    try:
        return run(PROGRAM, "--version").rpartition(" ")[2]
    except (OSError, SystemExit):
        return None


def recent_log() -> str:
    lines = run("journalctl", "--unit=coeld", "--lines=12", "--output=cat").splitlines()
    return "\n  ".join(["", *lines])


def require_supported_system() -> None:
    if sys.maxsize < 2**32 or not Path("/run/systemd/system").is_dir():
        sys.exit("coeld's service needs a 64-bit Linux with systemd.")


def service_programs() -> list[Path]:
    """List the program in the installed service's environment, if there is one."""
    launched = re.findall(r"(?m)^python=(.+)", text_of(LAUNCHER))
    started = re.findall(r"(?m)^ExecStart=(.+)", text_of(UNITS / "coeld.service"))  # version 0.1.0
    return [Path(shlex.split(line)[0]) for line in launched or started]


def protocols(python: Path, version: str) -> list[int] | None:
    """Return the versions of an installation's gossip, engine protocol and numerics, and its
    level. They are unknown before 0.6.0, and if `version` is no longer installed there."""
    try:
        installed, *numbers = run(python, "-I", "-c", READ_PROTOCOLS).split()
        return [*map(int, numbers)] if installed == version else None
    except (OSError, ValueError, SystemExit):
        return None


def cuda_folder() -> Path | None:
    """Return the installed service's site-packages, if its owner has put a CUDA build there."""
    pattern = "lib/python*/site-packages/onnxruntime_gpu-*.dist-info"
    found = (path for program in service_programs() for path in program.parents[1].glob(pattern))
    return next((path.parent for path in found), None)


def python_candidates() -> list[str]:
    """List the installed service's Python, the system's, those for JetPack 6, and others."""
    home = Path(os.path.expanduser(f"~{os.environ.get('SUDO_USER', '')}"))  # noqa: PTH111 - never raises
    return [
        *(str(program.with_name("python")) for program in service_programs()),
        "python3",
        *([str(PYTHON / "bin/python")] if (PYTHON / "complete").exists() else []),
        str(home / ".coeld-python/bin/python"),
        *(f"python3.{minor}" for minor in reversed(PYTHON_MINORS)),
    ]


# The steps


def find_python() -> str | None:
    """Return the first suitable Python. For one in a virtual environment return its base, because
    an upgrade removes the environment."""
    for python in python_candidates():
        try:
            command = python, "-I", "-c", DESCRIBE_PYTHON
            said = subprocess.check_output(
                command, stderr=subprocess.DEVNULL, text=True, timeout=ANSWER_S
            )
            minor, path = said.strip().split(" ", 1)
            if int(minor) in PYTHON_MINORS:
                return path
        except (OSError, ValueError, subprocess.SubprocessError):
            continue
    require_supported_system()
    return None


def fetch_python() -> str:
    """Install conda-forge's Python beside the releases. JetPack 6 has no curl."""
    machine = "64" if platform.machine() == "x86_64" else platform.machine()
    url, scratch = f"{MICROMAMBA}/micromamba-linux-{machine}", HOME / "micromamba"
    program = scratch / "micromamba"
    shutil.rmtree(PYTHON, ignore_errors=True)
    empty(scratch)
    socket.setdefaulttimeout(ANSWER_S)
    try:
        urlretrieve(url, program)
        program.chmod(0o700)
        channel = "--override-channels", "--channel=conda-forge"
        where = f"--root-prefix={scratch}/root", f"--prefix={PYTHON}", "--always-copy"
        run(program, "create", "--quiet", "--yes", *channel, *where, "python=3.14")
    except (OSError, http.client.HTTPException, SystemExit) as exc:
        sys.exit(
            f"Python could not be fetched with {url}: {exc}\nCheck this host's network and repeat "
            "the command, or name an installed Python with --python."
        )
    finally:
        shutil.rmtree(scratch)
    os.sync()
    (PYTHON / "complete").touch()
    return os.path.realpath(PYTHON / "bin/python")


def inspect() -> dict[str, Any]:
    if sys.version_info < (3, 11):  # noqa: UP036 - this is the check for it
        sys.exit(f"Python {platform.python_version()} is too old. Omit --python to search for one.")
    require_supported_system()
    if Path("/usr/lib/systemd/system/coeld.service").exists():
        sys.exit("apt manages coeld here. To hand it over with its data: sudo apt remove coeld")
    found = device()
    return found | {
        "version": found["version"] or installed_version(),
        "saved": json.loads(text_of(EXPECTED) or "null"),
        "machine": platform.machine(),
        "glibc": platform.libc_ver()[1],
        "installed": (UNITS / "coeld.service").exists(),
        "settings": text_of(SETTINGS),
    }


def build(source: str) -> dict[str, str]:
    """Return the wheel of a source archive. The last one is kept."""
    built = WHEELS / hashlib.sha256(source.encode()).hexdigest()
    if not built.exists():
        if not shutil.which("gcc") or not Path("/usr/include/math.h").exists():
            apt_install("gcc", "libc6-dev")
        empty(WHEELS)
        with tempfile.TemporaryDirectory(dir=WHEELS) as folder:
            archive, tools, out = (Path(folder, name) for name in ("coeld.tar.gz", "tools", "out"))
            archive.write_bytes(base64.b64decode(source))
            tree = Path(folder, "source")
            tree.mkdir()
            run("tar", "--extract", "--no-same-owner", "--file", archive, "--directory", tree)
            new_environment(tools)
            (lock := tree / LOCK).touch()
            pinned = "env", f"PIP_CONSTRAINT={lock}", f"PIP_BUILD_CONSTRAINT={lock}"
            run(*pinned, tools / "bin/pip", "wheel", "-q", "--no-deps", "--wheel-dir", out, tree)
            os.sync()
            out.rename(built)
    (wheel,) = built.iterdir()
    return {"name": wheel.name, "data": base64.b64encode(wheel.read_bytes()).decode()}


def stage(name: str, data: str, settings: str, keep_old: bool, keep_cuda: str) -> dict[str, Any]:
    """Install a wheel in an environment of its own, and check the settings with it. Return what a
    switch would change. `keep_cuda` is the text of cuda_build.py."""
    version = name.split("-")[1]
    release = RELEASES / f"{version}-python3.{sys.version_info.minor}"
    empty(STAGED)
    (STAGED / name).write_bytes(base64.b64decode(data))
    (STAGED / "agent.toml").write_text(settings, "utf-8")
    pip = release / "bin/pip", "install", "--quiet", "--prefer-binary", *constraints(STAGED / name)
    if not (release / "complete").exists():
        new_environment(release)
        run(*pip, STAGED / name)
        os.sync()
        (release / "complete").touch()
    gpu = run(release / "bin/python", "-I", "-c", CHECK_SETTINGS, STAGED / "agent.toml")
    if not in_use(release) and (packages := cuda_folder()):
        (release / "complete").unlink()
        run(release / "bin/python", "-I", "-c", keep_cuda, packages)
        os.sync()
        (release / "complete").touch()
    elif gpu != "off" and not in_use(release):
        run(*pip, f"{STAGED / name}[gpu]")
    (STAGED / "release").symlink_to(release)
    if keep_old:
        shutil.copy(SETTINGS, f"{SETTINGS}.old")
    running, keeps_settings = device()["version"], settings == text_of(SETTINGS)
    in_service = [(path.with_name("python"), running) for path in service_programs() if running]
    return {
        "version": version,
        "is_current": in_use(release) and running == version and keeps_settings,
        "keeps_settings": keeps_settings,
        "protocols": [
            protocols(*each) for each in (*in_service, (release / "bin/python", version))
        ],
    }


def report() -> dict[str, Any] | None:
    """Return /status, and for each open chat model its own /status and /auction."""
    code, status = request("/status")
    if code != 200:
        return None
    models = {}
    for name in (model["name"] for model in status["models"] if model["state"] != "closed"):
        query = urlencode({"model": name})
        replies = {page: request(f"/{page}?{query}") for page in ("auction", "status")}
        if all(code == 200 for code, _ in replies.values()):
            models[name] = {page: reply for page, (_, reply) in replies.items()}
    return {"status": status, "models": models}


def save(served: list[str] | None = None) -> dict[str, Any]:
    """Make the running release the fallback: keep what `restore` and `check` need. A rolling
    upgrade adds the names of the `served` models."""
    before = device() | {"served": served}
    EXPECTED.unlink(missing_ok=True)
    empty(ROLLBACK)
    run("tar", "--create", "--file", ROLLBACK / "files.tar", *filter(os.path.lexists, REPLACED))
    (ROLLBACK / "new").write_text(json.dumps(before))
    os.sync()
    (ROLLBACK / "new").rename(EXPECTED)
    return before


def switch() -> None:
    if (settings := text_of(STAGED / "agent.toml")) != text_of(SETTINGS):
        SETTINGS.parent.mkdir(exist_ok=True)
        SETTINGS.write_text(settings, "utf-8")
    try:
        run((STAGED / "release").readlink() / "bin/python", "-Im", "coeld", "service", "install")
    except SystemExit as exc:
        sys.exit(f"{exc}{recent_log()}")
    os.sync()


def check(away: Collection[str] = ()) -> str:
    """Return what the device could do before the switch and cannot do yet, apart from seeing the
    members that are `away`. Exit if waiting will not help."""
    before, now = json.loads(EXPECTED.read_text()), device()
    restarts = run("systemctl", "show", "--value", "--property=NRestarts", "coeld.service")
    if int(restarts) or now["engine_restarts"]:
        sys.exit(f"coeld has crashed.{recent_log()}")
    if not now["node"]:
        return now["verdict"]
    if now["removed"]:
        return ""
    departed = set(before.get("roster", ())) - set(now["roster"]) if now["encrypted"] else set()
    accounted_for = {*now["present"], *departed, *away}
    if lost := [name for node, name in before["present"].items() if node not in accounted_for]:
        return f"it does not see {', '.join(sorted(lost))}."
    if not before["model"]:
        return ""
    question = {"model": before["model"], "prompt": "One, two, three,", "max_tokens": 4}
    code, reply = request("/v1/completions", question)
    if code == 500:
        sys.exit(f"{reply['error']['message']}{recent_log()}")
    return "" if code == 200 else reply["error"]["message"]


def restore() -> str:
    """Go back to the saved release and settings. Return where other settings were kept, if any."""
    run("systemctl", "stop", "coeld.socket", "coeld.service")
    tar = "tar", "--file", ROLLBACK / "files.tar", "--directory=/"
    saved = {Path("/", name) for name in run(*tar, "--quoting-style=literal", "--list").split("\n")}
    settings, rejected = text_of(SETTINGS), Path(f"{SETTINGS}.rejected")
    for path in REPLACED:  # an earlier version of this script saved the daemon's state too
        if path in saved:
            run(*tar, "--extract", path.relative_to("/"))
        else:
            path.unlink(missing_ok=True)
    if differs := settings not in ("", text_of(SETTINGS)):
        rejected.touch(0o600)
        rejected.write_text(settings, "utf-8")
    run("systemctl", "daemon-reload")
    run("systemctl", "reset-failed", "coeld.service")
    run("systemctl", "start", "coeld.socket", "coeld.service")
    os.sync()
    return str(rejected) if differs else ""


def accept() -> None:
    """End an upgrade, so that the next one saves the running release as its fallback."""
    EXPECTED.unlink(missing_ok=True)


def clean() -> None:
    accept()
    for release in RELEASES.iterdir():
        if not in_use(release):
            (release / "complete").unlink(missing_ok=True)
            shutil.rmtree(release)
    for folder in (ROLLBACK, STAGED):
        shutil.rmtree(folder, ignore_errors=True)


def findings() -> list[str]:
    """Return the problems and suggestions of `coeld doctor`, except the swarm's verdict."""
    try:
        checks = json.loads(run(LAUNCHER, "doctor", "--json", "--socket", SOCKET, accepted=(0, 1)))
    except (OSError, ValueError, SystemExit):
        return ["`coeld doctor` has failed. To see why, run there: sudo coeld doctor"]
    suggestions = [one["found"] for one in checks if one["name"] == "suggestion"]
    problems = (one for one in checks if one["advice"] and one["name"] != "swarm")
    return [*map("{name}: {found}\n   {advice}".format_map, problems), *suggestions]


def invite() -> dict[str, Any]:
    options = "--token", "--valid-for=15m", "--json"
    return json.loads(run(LAUNCHER, "invite", *options, "--socket", SOCKET))


def join(token: str, members: list[str]) -> None:
    if device()["node"] not in members:
        run(LAUNCHER, "join", "--token-file=-", "--socket", SOCKET, given=token)


def revoke(token_id: str) -> None:
    run(LAUNCHER, "invite", "--revoke", token_id, "--socket", SOCKET)


def main(step: str, arguments: dict[str, Any]) -> None:
    os.umask(0o022)
    os.chdir("/")
    try:
        with Path("/run/coeld-deploy.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # a step goes on after its connection has ended
            print(json.dumps(globals()[step](**arguments)))
    except OSError as exc:
        sys.exit(f"{step} failed: {exc}")


if __name__ == "__main__":
    main(REQUEST["step"], REQUEST["arguments"])  # noqa: F821 - deploy_ssh.py defines it
