"""A Debian machine of its own: made by mmdebstrap, booted by systemd-nspawn, without a network."""

import os
import platform
import shutil
import signal
import subprocess
import sys
import tomllib
from hashlib import sha256
from pathlib import Path
from zipfile import ZipFile

import psutil

from lab.waiting import until

ROOT = Path(__file__).resolve().parents[2]
LOCK = ROOT / "coeld/constraints.txt"
CACHE = Path(os.environ.get("COELD_BUILD_CACHE") or ROOT / ".demo").absolute()
"""This keeps what is slow to make: Debian roots, earlier releases, checkpoints and object files."""
OBJECTS = "COELD_BUILD_CACHE=/objects"
"""With this variable, a source install in a machine reuses the objects of earlier ones."""
NEEDED = ("mmdebstrap", "systemd-nspawn", "nsenter", "dpkg-deb", "hardlink")
PACKAGES = "systemd-sysv,dbus,ca-certificates,procps"
BOARD = "python3,sudo,curl,iproute2,openssh-server,avahi-daemon,libnss-mdns"
TOOLS = {
    "venv": "python3-venv",
    "gcc": "gcc,libc6-dev",
    "sshd": f"{BOARD},keepalived",
    "pi": "python3-venv,libstdc++6,sudo,curl,openssh-server,udev,kmod,systemd-zram-generator",
    "desktop": f"{BOARD},git,network-manager",
}
HIERARCHIES = [Path("/sys/fs/cgroup", name) for name in ("", "systemd", "unified")]
"""Where systemd keeps its control groups, with version 2 alone or beside version 1."""
TRACES = """find /etc /usr /var /run/coeld -name '*coeld*' 2>/dev/null
grep coeld /etc/passwd /etc/group; pgrep -af '[c]oeld up|[c]oeld[.]engine'; true"""
"""Prints coeld's files, users, groups and processes."""
BOOT_S = 120.0
COMMAND_S = 1800.0


def impossible() -> str:
    """Why no such machine can be made here; empty if it can."""
    missing = [program for program in NEEDED if not shutil.which(program)]
    if os.geteuid():
        return "only root can boot a machine"
    return f"not installed: {', '.join(missing)}" if missing else ""


def bootstrapped(suite: str, *options: str) -> Path:
    """Return the archive that mmdebstrap makes with these options. The first takes minutes."""
    archive = CACHE / f"debian-{suite}-{sha256(repr(options).encode()).hexdigest()[:12]}.tar"
    if not archive.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        made = archive.with_suffix(f".{os.getpid()}.tar")
        subprocess.run(["mmdebstrap", "--quiet", *options, suite, made], check=True)
        made.rename(archive)
    return archive


def debian(suite: str, folder: Path, tools: str = "venv") -> Path:
    """Return a new root with that version of Debian."""
    archive = bootstrapped(suite, "--variant=minbase", f"--include={PACKAGES},{TOOLS[tools]}")
    root = folder / suite
    root.mkdir()
    subprocess.run(["tar", "--numeric-owner", "-xf", archive, "-C", root], check=True)
    return root


def package(machine: str = platform.machine()) -> Path:
    """Returns the checkout's Debian package for a processor, rebuilt if a file is newer."""
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[machine]
    return _built(f"dist/coeld_*_{architecture}.deb", machine)


def _built(pattern: str, *arguments: str) -> Path:
    folders = (ROOT / name for name in ("coeld", "systemd", "scripts"))
    sources = [
        path
        for folder in folders
        for path in folder.rglob("*")
        if "__pycache__" not in path.parts
        and path.name not in ("VERSION", "_kernels.so")
        and path.is_file()
    ]
    newest = max(path.stat().st_mtime for path in (ROOT / "pyproject.toml", *sources))
    if all(made.stat().st_mtime < newest for made in ROOT.glob(pattern)):
        subprocess.run([ROOT / "scripts/package", *arguments], check=True, capture_output=True)
    return max(ROOT.glob(pattern), key=lambda path: path.stat().st_mtime)


def wheel(machine: str = platform.machine()) -> Path:
    """Returns the checkout's wheel for a processor, rebuilt if a file is newer."""
    return _built(f"dist/coeld-*_{machine}.whl", "--wheel-only", machine)


def next_wheel(source: Path, folder: Path, version: str, appended: dict[str, str]) -> Path:
    """Returns a copy of a wheel with another version, and with text appended to some files."""
    old = source.name.split("-")[1]
    target = folder / source.name.replace(old, version)
    with ZipFile(source) as before, ZipFile(target, "w") as after:
        assert set(appended) <= set(before.namelist())
        for name in before.namelist():
            data = before.read(name).replace(old.encode(), version.encode())
            after.writestr(name.replace(old, version), data + appended.get(name, "").encode())
    return target


def download_wheels(
    folder: Path,
    machine: str = platform.machine(),
    python: str = "3.11",
    release: Path | None = None,
) -> None:
    """Downloads coeld's wheel and all that builds or runs it, for a machine without a network.
    `release` is an earlier release's wheel, in its source tree; the default is the checkout's."""
    lock = release.parent / LOCK.relative_to(ROOT) if release else LOCK
    tags = [
        f"--platform=manylinux{glibc}_{machine}"
        for glibc in ("2014", *(f"_2_{n}" for n in range(17, 37)))
    ]
    tags.append(f"--platform=linux_{machine}")  # of a wheel that pip has built from source
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    wanted = "\n".join([f"{release or wheel(machine)}[gpu]", *tools])
    target = "--only-binary=:all:", f"--python-version={python}"
    # uv resolves, because pip would evaluate the markers for the Python that runs it.
    uv = ROOT / "build/tools/bin/uv", "pip", "compile", "--quiet", f"--python={sys.executable}"
    options = f"--constraints={lock.as_uri()}", f"--python-platform={machine}-manylinux_2_34"
    pins = subprocess.check_output([*uv, *target, *options, "-"], input=wanted.encode())
    pip = sys.executable, "-m", "pip", "download", "-qq", "--no-deps", "--dest", folder
    subprocess.run([*pip, *target, *tags, "--requirement=/dev/stdin"], input=pins, check=True)


class Machine:
    """One root, booted or not."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._process: subprocess.Popen[bytes] | None = None
        self._pid = 0
        self._name = f"coeld-{os.getpid()}-{id(self):x}"
        self._groups = [top / self._name for top in HIERARCHIES if (top / "cgroup.procs").exists()]

    def boot(self) -> None:
        command = ["systemd-nspawn", "--quiet", "--boot", "--private-network", "--register=no"]
        command += ["--keep-unit", f"--machine={self._name}", "-D", str(self.root)]
        (objects := CACHE / "machines").mkdir(parents=True, exist_ok=True)
        objects.chmod(0o1777)
        command.append(f"--bind={objects}:/objects")
        for group in self._groups:  # two systemds in one group would stop each other's services
            group.mkdir()
            command = ["sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "-", *command]
        with (self.root.parent / "console").open("wb") as console:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=console)
        until(self._find_init, poll_s=1)
        until(
            lambda: self.run("systemctl", "is-system-running") in ("running", "degraded"), poll_s=1
        )

    def _find_init(self) -> bool:
        assert self._process is not None
        inside = psutil.Process(self._process.pid).children(recursive=True)
        self._pid = next((child.pid for child in inside if child.name() == "systemd"), 0)
        return self._pid > 0

    def stop(self, abruptly: bool = False) -> None:
        """With `abruptly`, all its processes are killed at once."""
        if self._process is not None:
            if abruptly:
                os.kill(self._pid, signal.SIGKILL)
            else:
                self.run("systemctl", "poweroff")
            self._process.wait(BOOT_S)
            self._process = None
            for group in self._groups:
                for folder, _, _ in os.walk(group, topdown=False):
                    Path(folder).rmdir()

    def connect(self, other: "Machine", adapter: str, other_adapter: str = "") -> None:
        """Gives both machines an adapter, by default of the same name, with a cable between."""
        ours = adapter, "netns", str(self._pid)
        theirs = other_adapter or adapter, "netns", str(other._pid)
        subprocess.run(["ip", "link", "add", *ours, "type", "veth", "peer", *theirs], check=True)

    def run(self, *command: str, user: str = "", online: bool = False) -> str:
        """What it prints, errors too, without the last line's end. With `online`, the command uses
        the network of the test instead of the machine's."""
        spaces = ["--mount", "--uts", "--ipc", "--pid", "--cgroup"] if online else ["--all"]
        inside = ["nsenter", f"--target={self._pid}", *spaces, "env", "-i", "LANG=C.UTF-8"]
        inside += ["PATH=/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root"]
        inside += ["runuser", "-u", user, "--"] if user else []
        done = subprocess.run(
            [*inside, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_S,
            text=True,
        )
        return done.stdout.rstrip("\n")
