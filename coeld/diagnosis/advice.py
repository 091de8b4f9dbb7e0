"""Words advice, mostly about an unreachable device in `network.paths`. No I/O."""

from typing import Final

from coeld.wire.status_network import PathStatus

OTHER_KEY: Final = "it has another swarm key"
REFUSED: Final = "connection refused"
REJOIN: Final = (
    "Run `coeld leave` and `coeld join CODE` on the device that has missed a removal. Take the "
    "CODE only from `coeld invite` on the device where you ran `coeld remove`."
)
"""A code from any other device might be that of a swarm which includes the removed one."""
BEHIND_A_ROUTER: Final = (
    "If it is in a container or behind a router, publish that port and announce the outside "
    "address, as docs/networking.md describes."
)
ONE_WAY: Final = (
    f"Let this device's firewall pass the swarm's TCP port (1884 by default). {BEHIND_A_ROUTER}"
)
OPENERS: Final = "a", "cannot", "installing", "no", "the", "this"


def as_sentence(message: str) -> str:
    """Give an error message the form of a sentence, without changing a name that begins it."""
    first, space, rest = message.rstrip(".").partition(" ")
    return f"{first.capitalize() if first in OPENERS else first}{space}{rest}."


def tried(path: PathStatus) -> str:
    """List the addresses that were tried, each with its adapter and what happened. Link-local IPv6
    addresses, which every adapter has, are left out if there are others."""
    failed = [each for each in path.tried if each.error]
    shown = [each for each in failed if not each.address.startswith("[fe80:")] or failed
    return "; ".join(
        f"{each.address}{' by ' + each.adapter if each.adapter else ''}: {each.error}"
        for each in shown
    )


def has_other_key(path: PathStatus) -> bool:
    return path.address is None and any(each.error == OTHER_KEY for each in path.tried)


def is_refused(path: PathStatus) -> bool:
    """Return whether the device's machine is on, and nothing listens at its port."""
    return any(each.error == REFUSED for each in path.tried)


def remedy(path: PathStatus) -> str:
    """Advise on an unreachable device. Only the verdict knows enough to advise a removal."""
    if has_other_key(path):
        return f"It has another key. {REJOIN}"
    ports = sorted({each.address.rpartition(":")[2] for each in path.tried})
    firewall = f"firewall pass TCP port {' or '.join(ports)}"
    if path.reaches_us:
        return f"Let its {firewall}. {BEHIND_A_ROUTER}"
    if is_refused(path):
        return (
            "Start coeld there: the machine is on. Only if coeld runs already, let its "
            f"{firewall}, or publish that port of its container."
        )
    return (
        "Switch it on. Only if it is on already, connect both devices to one network or VPN, and "
        f"let its {firewall}."
    )
