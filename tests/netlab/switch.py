"""The switch: one process that makes the namespaces and forwards every packet between them.

Started by the lab with a JSON specification as its argument; says the descriptors of the namespaces
on standard output; forwards until standard input ends; then kills what is left in the lab's control
groups. Commands come as lines of JSON over an abstract unix socket with the lab's name, which
leaves no file behind:

    {"do": "link", "from": "a", "to": "b", "loss": 0.3}    {"do": "cut", "from": "a", "to": "b"}
    {"do": "partition", "sets": [["a"], ["b", "c"]]}       {"do": "heal"}  {"do": "reset"}
    {"do": "show"}

Multicast and broadcast go to everybody, so mDNS works. A thread in native/switch.c forwards.
"""

import json
import os
import select
import signal
import socket
import sys
import threading
from pathlib import Path
from typing import Any, Final

from tests.netlab import cgroups, namespaces
from tests.netlab.clock import Clock
from tests.netlab.links import Fabric, Link, Profile

COMMAND_BYTES_MAX: Final = 65536
NICENESS: Final = -15
AUTOGROUP: Final = Path("/proc/self/autogroup")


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


def answer(fabric: Fabric, connection: socket.socket) -> None:
    """One command, one reply; a caller that is slow or wrong is told or dropped."""
    with connection:
        connection.settimeout(0.2)
        try:
            line = connection.makefile("rb").readline(COMMAND_BYTES_MAX)
            reply = {"ok": obey(fabric, json.loads(line))}
        except (KeyError, TypeError, ValueError) as exc:
            reply = {"error": f"{type(exc).__name__}: {exc}"}
        except OSError:
            return
        try:
            connection.sendall(json.dumps(reply).encode() + b"\n")
        except OSError:
            return


def serve(fabric: Fabric, commands: socket.socket) -> None:
    """Until standard input ends."""
    while sys.stdin not in select.select([sys.stdin, commands], [], [])[0]:
        answer(fabric, commands.accept()[0])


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
    profile = Profile(
        **specification["profile"] | {"link": Link(**specification["profile"]["link"])}
    )
    addresses = specification["addresses"]
    fabric = Fabric(list(addresses), profile, specification["seed"])
    made = [namespaces.make(address, profile.mtu) for address in addresses.values()]
    spaces, tuns = zip(*made, strict=True)
    arguments = Clock(Path(specification["clock"])), tuns
    prioritize()
    with socket.socket(socket.AF_UNIX) as commands:
        commands.bind("\0" + specification["name"])
        commands.listen(16)
        threading.Thread(target=fabric.forward, args=arguments, name="forward", daemon=True).start()
        print(json.dumps(dict(zip(addresses, spaces, strict=True))), flush=True)
        try:
            serve(fabric, commands)
        finally:
            cgroups.remove([Path(path) for path in specification["groups"]])


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
