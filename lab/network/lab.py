"""The lab as a Python object: devices with programs in them, links that can be changed.

Owns the switch's process and the control groups; leaving its `with` block kills every program and
deletes every group, whatever happened.
"""

import contextlib
import json
import math
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, Self

from coeld.host.memfd import memfd_create
from lab.network import cgroups, namespaces, sysfs
from lab.network.build import library
from lab.network.clock import DEVICES_MAX, Clock, Machine
from lab.network.links import Profile

ROOT: Final = Path(__file__).resolve().parents[2]
SUBNET: Final = "10.77.0."
"""Every lab uses it, and native/switch.c knows it: namespaces of different labs cannot meet."""
HEADROOM: Final = 2
"""The default dilation factor is so many times the devices' total speed."""
DILATED_TCP: Final = {"tcp_congestion_control": "reno", "tcp_wmem": "4096 16384 524288"}
"""CUBIC and BBR go by the kernel's clock, Reno by round trips. A real adapter holds a sender back
when its queue grows, and a TUN does not: the send buffer keeps a stream's queue to 4 ms on lan."""
ENTER: Final = (
    "/bin/sh",
    "-c",
    'while [ "$1" != -- ]; do echo 0 > "$1/cgroup.procs" || exit 126; shift; done; shift; '
    'exec nsenter --net="$0" -- "$@"',
)
"""Joins the groups, then the namespace, then becomes the program: no code between fork and exec
here, where other threads may hold locks."""


def missing(*programs: str) -> str | None:
    """Why no lab that also uses these programs can be made here; None when one can."""
    if os.geteuid():
        return "the network lab needs root"
    if not Path("/dev/net/tun").exists():
        return "the network lab needs /dev/net/tun"
    if not (shutil.which("nsenter") and shutil.which("unshare")):
        return "the network lab needs nsenter and unshare (util-linux)"
    if not shutil.which("cc"):
        return "the network lab needs a C compiler"
    if absent := [program for program in programs if not shutil.which(program)]:
        return f"the network lab needs {' and '.join(absent)}"
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        return "the network lab may not make network namespaces here"
    try:
        cgroups.places()
    except cgroups.NoCgroups as exc:
        return str(exc)
    return None


def host_core() -> int:
    """That the devices of this process's dilated labs share."""
    cores = sorted(os.sched_getaffinity(0))
    return cores[os.getpid() % len(cores)]


class Lab:
    """Devices by name, addresses 10.77.0.1 upwards in that order. Without a profile they have no
    adapter until one is attached to a Network, and their own host name and /sys/class/net."""

    def __init__(
        self,
        names: Sequence[str],
        profile: Profile | None = None,
        seed: int = 0,
        machines: Sequence[Machine] = (),
        dilation: float = 0,
    ) -> None:
        """`seed` decides which packets are lost. With `machines`, one for each name, time is
        dilated by the factor `dilation` (0: enough for them to share one host core); without,
        devices use the host's cores and disk in real time. Raises OSError, cgroups.NoCgroups."""
        if not 1 <= len(set(names)) == len(names) <= DEVICES_MAX:
            raise ValueError(f"a lab has 1 to {DEVICES_MAX} devices with names of their own")
        if len(machines) not in (0, len(names)):
            raise ValueError(f"{len(machines)} machines for {len(names)} devices")
        if dilation and not (machines and dilation >= 1):
            raise ValueError("a dilation factor is at least 1, and needs machines")
        if machines and not profile:
            raise ValueError("time is dilated only in a lab with a profile")
        self.machines = dict(zip(names, machines, strict=False))
        self.dilation = dilation or max(1, math.ceil(HEADROOM * self._total_speed()))
        self.addresses = {name: f"{SUBNET}{n}" for n, name in enumerate(names, 1) if profile}
        self.hostnames = {name: name for name in names}
        """In a lab without a profile, the host names of programs that start from now on."""
        self.name = cgroups.lab_name()
        self._processes: list[subprocess.Popen[Any]] = []
        self._groups: dict[str, cgroups.Group] = {}
        self._switch: subprocess.Popen[str] | None = None
        self._folder: Path | None = None
        where = cgroups.places()
        cgroups.sweep(where)
        self._clock_file = os.fdopen(memfd_create("netlab-clock"), "rb")
        self._clock_path = Path(f"/proc/{os.getpid()}/fd/{self._clock_file.fileno()}")
        self.clock = Clock(self._clock_path)
        self.clock.start(self.dilation, profile.port_bps if profile else 0)
        try:
            for name in names:
                self._groups[name] = cgroups.Group(f"{self.name}.{name}", where)
                self.equip(name, self.machines.get(name, Machine()))
            if not profile:
                self._folder = Path(tempfile.mkdtemp(prefix=f"{self.name}."))
                for name in names:
                    sysfs.create(self.class_net(name))
            self._namespaces = self._start_switch(profile, seed)
            if machines:
                self._prepare_dilation()
        except BaseException:
            self.close()
            raise

    def _total_speed(self) -> float:
        return sum(machine.speed for machine in self.machines.values())

    def _prepare_dilation(self) -> None:
        self.prioritize()
        for name in self.addresses:
            with self.inside(name):
                for key, value in DILATED_TCP.items():
                    Path("/proc/sys/net/ipv4", key).write_text(value)
        self.dilate(self.dilation)

    def prioritize(self) -> None:
        """Other work on the host yields to the devices, as it does in every dilated lab."""
        for group in self._groups.values():
            group.prioritize()

    def equip(self, name: str, machine: Machine) -> None:
        """Change the core or disk of a dilated device."""
        self.clock.equip(list(self._groups).index(name), machine)
        if name in self.machines:
            self.machines[name] = machine

    def dilate(self, factor: float) -> None:
        """Change the factor of a dilated lab. If it allows, the devices take turns on one host
        core: on several they would slow each other down through the memory bus."""
        if self.machines:
            fits = factor > self._total_speed()
            self.clock.set_factor(factor, host_core() if fits else -1)

    @contextlib.contextmanager
    def dilated(self, factor: float) -> Iterator[None]:
        """With that factor for a while. A lab without machines stays in real time."""
        before = self.clock.factor
        self.dilate(factor)
        try:
            yield
        finally:
            self.dilate(before)

    def fast_forward(self) -> contextlib.AbstractContextManager[None]:
        """For what is not measured, such as start-up: the least factor that the host bears."""
        least = max(1, self._total_speed() / len(os.sched_getaffinity(0)))
        return self.dilated(min(self.dilation, least))

    def _start_switch(self, profile: Profile | None, seed: int) -> dict[str, Path]:
        specification = {
            "name": self.name,
            "devices": list(self._groups),
            "addresses": self.addresses,
            "profile": profile and asdict(profile),
            "folder": self._folder and str(self._folder),
            "seed": seed,
            "clock": str(self._clock_path),
            "groups": [str(path) for group in self._groups.values() for path in group.paths],
        }
        self._switch = subprocess.Popen(
            [sys.executable, "-m", "lab.network.switch", json.dumps(specification)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        assert self._switch.stdout is not None
        line = self._switch.stdout.readline()
        if not line:
            raise OSError(f"the switch ended with status {self._switch.wait()}")
        fds = Path(f"/proc/{self._switch.pid}/fd")
        return {name: fds / str(fd) for name, fd in json.loads(line).items()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def close(self) -> None:
        """End every program and the network. May be called twice."""
        for group in self._groups.values():
            group.remove()
        for process in self._processes:
            process.wait()
        if self._switch is not None:
            assert self._switch.stdin is not None
            assert self._switch.stdout is not None
            with contextlib.suppress(BrokenPipeError):
                self._switch.stdin.close()
            self._switch.wait()
            self._switch.stdout.close()
            self._switch = None
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)
        self._clock_file.close()

    def limit(self, name: str, memory_bytes: int = 0) -> None:
        """The memory that a device may use; 0 = no limit."""
        self._groups[name].limit(memory_bytes)

    def start(self, name: str, argv: Sequence[str | Path], **popen: Any) -> subprocess.Popen[Any]:
        """Run a program on a device. It is killed with everything it started when the lab ends."""
        paths = self._groups[name].paths
        view = sysfs.enter(self.class_net(name), self.hostnames[name]) if self._folder else []
        script = [*ENTER, self._namespaces[name], *paths, "--", *view, *self._preload(name), *argv]
        popen = {"stdin": subprocess.DEVNULL, "start_new_session": True} | popen
        process = subprocess.Popen([str(word) for word in script], **popen)
        self._processes.append(process)
        return process

    def _preload(self, name: str) -> list[str]:
        command = ["env", f"NETLAB_DEVICE={list(self._groups).index(name)}"]
        if self.machines:
            command += [f"LD_PRELOAD={library('dilate')}", f"NETLAB_CLOCK={self._clock_path}"]
        return command

    def namespace(self, name: str) -> Path:
        """The file of a device's network namespace, which a container can join."""
        return self._namespaces[name]

    def class_net(self, name: str) -> Path:
        """The directory that a device sees as /sys/class/net."""
        if not self._folder:
            raise ValueError("only a lab without a profile has adapters")
        return self._folder / name / "net"

    def ip(self, name: str, *commands: str) -> None:
        """Run `ip` commands on a device, such as "route add default via 10.0.0.1"."""
        with self.inside(name):
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def switch_waited_s(self) -> float:
        """Real seconds for which the switch has waited for a host core so far."""
        assert self._switch is not None
        files = Path(f"/proc/{self._switch.pid}/task").glob("*/schedstat")
        return sum(int(file.read_text().split()[1]) for file in files) / 1e9

    def pids(self, name: str) -> list[int]:
        """Every process of a device, grandchildren included."""
        return self._groups[name].pids()

    @contextlib.contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Sockets that this thread makes now are a device's."""
        with self._namespaces[name].open("rb") as namespace, namespaces.inside(namespace.fileno()):
            yield

    def socket(self, name: str, kind: int) -> socket.socket:
        """An IPv4 socket of a device, for use in this process."""
        with self.inside(name):
            return socket.socket(socket.AF_INET, kind)

    def link(self, a: str, b: str, **values: float) -> None:
        """Change fields of the Link from a to b, such as delay_s or loss."""
        send_command(self.name, {"do": "link", "from": a, "to": b, **values})

    def cut(self, a: str, b: str) -> None:
        """Nothing that a sends reaches b; what b sends still reaches a."""
        send_command(self.name, {"do": "cut", "from": a, "to": b})

    def partition(self, *sets: Sequence[str]) -> None:
        """Only devices of one set reach each other."""
        send_command(self.name, {"do": "partition", "sets": [list(names) for names in sets]})

    def heal(self) -> None:
        """Undo cuts and partitions."""
        send_command(self.name, {"do": "heal"})

    def reset(self) -> None:
        """Every link as the profile says."""
        send_command(self.name, {"do": "reset"})

    def show(self) -> dict[str, dict[str, Any]]:
        """Settings and counts of every direction, as "a > b"."""
        return send_command(self.name, {"do": "show"})


def send_command(lab: str, command: Mapping[str, Any]) -> dict[str, Any]:
    """Send one command to the switch of a lab. Raises ValueError when it is wrong, OSError."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(10)
        sock.connect("\0" + lab)
        sock.sendall(json.dumps(command).encode() + b"\n")
        reply = json.loads(sock.makefile("rb").readline())
    if "error" in reply:
        raise ValueError(reply["error"])
    return reply["ok"]


def running() -> list[str]:
    """The names of the labs of this machine."""
    sockets = Path("/proc/net/unix").read_text().splitlines()[1:]
    names = {line.split()[-1].removeprefix("@") for line in sockets if "@" in line}
    return sorted(name for name in names if name.startswith(cgroups.PREFIX + "."))
