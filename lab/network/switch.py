"""The switch: one process that makes the namespaces and forwards every packet between them.

Started by the lab with a JSON specification as its argument; says the descriptors of the namespaces
on standard output; forwards until standard input ends; then kills what is left in the lab's control
groups. Commands come as lines of JSON over an abstract unix socket with the lab's name, which
leaves no file behind:

    {"do": "link", "from": "a", "to": "b", "loss": 0.3}    {"do": "cut", "from": "a", "to": "b"}
    {"do": "partition", "sets": [["a"], ["b", "c"]]}       {"do": "heal"}  {"do": "reset"}
    {"do": "show"}

Multicast and broadcast go to everybody, so mDNS works. A thread in native/switch.c forwards.

Ethernet networks (networks.py) are added while it runs, each with a thread of its own. With
"network", the commands above apply to that network and name its ports instead of devices:

    {"do": "network", "profile": {...}}                    replies {"network": 0}
    {"do": "attach", "network": 0, "port": "1", "device": "a", "adapter": "eth0"}
    {"do": "carrier", "network": 0, "port": "1", "present": false}
"""

import json
import os
import select
import shutil
import signal
import socket
import sys
import threading
from ctypes import c_int
from pathlib import Path
from typing import Any, Final

from lab.network import cgroups, namespaces
from lab.network.clock import Clock
from lab.network.links import PORTS, Fabric, Link, Profile

COMMAND_BYTES_MAX: Final = 65536
COMMAND_S: Final = 8.0
"""A caller on a busy host may be descheduled between connecting and sending. Packets go on."""
NICENESS: Final = -15
AUTOGROUP: Final = Path("/proc/self/autogroup")


def profile_of(values: dict[str, Any]) -> Profile:
    return Profile(**values | {"link": Link(**values["link"])})


def start_forwarding(fabric: Fabric, *arguments: Any) -> None:
    threading.Thread(target=fabric.forward, args=arguments, name="forward", daemon=True).start()


class Ethernet:
    """One Ethernet network, whose ports get their TAPs one by one."""

    def __init__(self, profile: Profile, seed: int, clock: Clock) -> None:
        self.fabric = Fabric(PORTS, profile, seed)
        self.taps = (c_int * len(PORTS))(*[-1] * len(PORTS))
        self._attached = os.eventfd(0)
        start_forwarding(self.fabric, clock, self.taps, self._attached)

    def attach(self, port: str, namespace: int, adapter: str) -> None:
        tap = namespaces.add_tap(namespace, adapter, self.fabric.profile.mtu)
        self.taps[PORTS.index(port)] = tap
        os.eventfd_write(self._attached, 1)


class Switch:
    """The namespaces of the devices, and all networks between them."""

    def __init__(self, specification: dict[str, Any]) -> None:
        self.spaces = {name: namespaces.make() for name in specification["devices"]}
        self._clock, self._seed = Clock(Path(specification["clock"])), specification["seed"]
        self._networks: list[Ethernet] = []
        self._fabric: Fabric | None = None
        if specification["profile"]:
            profile = profile_of(specification["profile"])
            self._fabric = Fabric(list(self.spaces), profile, self._seed)
            tuns = [
                namespaces.add_tun(self.spaces[name], address, profile.mtu)
                for name, address in specification["addresses"].items()
            ]
            start_forwarding(self._fabric, self._clock, (c_int * len(tuns))(*tuns))

    def obey(self, command: dict[str, Any]) -> dict[str, Any]:
        """Carry out one command. Raises LookupError, TypeError, ValueError on a wrong one."""
        match command:
            case {"do": "network", "profile": profile}:
                number = len(self._networks)
                seed = self._seed + 1 + number
                self._networks.append(Ethernet(profile_of(profile), seed, self._clock))
                return {"network": number}
            case {"do": "attach", "network": number, "port": port, "device": device}:
                self._networks[number].attach(port, self.spaces[device], command["adapter"])
            case {"do": "carrier", "network": number, "port": port, "present": present}:
                namespaces.set_carrier(self._networks[number].taps[PORTS.index(port)], present)
            case {"network": number, **others}:
                return obey(self._networks[number].fabric, others)
            case _ if self._fabric:
                return obey(self._fabric, command)
            case _:
                raise ValueError("this lab has only Ethernet networks: name one")
        return {}


def obey(fabric: Fabric, command: dict[str, Any]) -> dict[str, Any]:
    """Carry out one command. Raises KeyError, TypeError, ValueError on a wrong one."""
    values = dict(command)
    match values.pop("do"):
        case "link":
            fabric.change(values.pop("from"), values.pop("to"), **values)
        case "cut":
            fabric.cut(values["from"], values["to"])
        case "partition":
            fabric.partition(*values["sets"])
        case "heal":
            fabric.heal()
        case "reset":
            fabric.reset()
        case "show":
            return {f"{a} > {b}": way.to_json() for (a, b), way in fabric.directions.items()}
        case other:
            raise ValueError(f"unknown command {other!r}")
    return {}


def answer(switch: Switch, connection: socket.socket) -> None:
    """One command, one reply; a caller that is slow or wrong is told or dropped."""
    with connection:
        connection.settimeout(COMMAND_S)
        try:
            line = connection.makefile("rb").readline(COMMAND_BYTES_MAX)
            reply = {"ok": switch.obey(json.loads(line))}
        except (LookupError, OSError, TypeError, ValueError) as exc:
            reply = {"error": f"{type(exc).__name__}: {exc}"}
        try:
            connection.sendall(json.dumps(reply).encode() + b"\n")
        except OSError:
            return


def serve(switch: Switch, commands: socket.socket) -> None:
    """Until standard input ends."""
    while sys.stdin not in select.select([sys.stdin, commands], [], [])[0]:
        answer(switch, commands.accept()[0])


def prioritize() -> None:
    """The network does not slow down because the devices compute."""
    try:
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
        if AUTOGROUP.exists():  # sessions compete as groups
            AUTOGROUP.write_text(str(NICENESS))
    except OSError:
        print("no permission for a higher priority: delays will vary", file=sys.stderr)


def main(specification: dict[str, Any]) -> None:
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)  # it ends when the lab does, not before
    prioritize()
    switch = Switch(specification)
    with socket.socket(socket.AF_UNIX) as commands:
        commands.bind("\0" + specification["name"])
        commands.listen(16)
        print(json.dumps(switch.spaces), flush=True)
        try:
            serve(switch, commands)
        finally:
            cgroups.remove([Path(path) for path in specification["groups"]])
            if specification["folder"]:
                shutil.rmtree(specification["folder"], ignore_errors=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
