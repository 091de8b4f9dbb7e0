"""Describes members that run other releases of coeld than this device. No I/O.

Releases that can read each other's gossip work together, so such a difference is no fault.
"""

from collections.abc import Sequence
from typing import Final

from coeld.diagnosis.advice import as_sentence
from coeld.diagnosis.devices import Named, describe_devices, incompatible, names_text, present
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_network import BusStatus

UPDATE_HERE: Final = "Update coeld here."


def mixed_releases(status: DaemonStatus) -> str:
    """Name the release of each running device, or return "" if all have the same."""
    names: dict[str, list[str]] = {}
    for one in describe_devices(status):
        if one.is_running and one.coeld_version:  # it is empty until a device's record arrives
            name = "this device" if one.node == status.node.me else one.name
            names.setdefault(one.coeld_version, []).append(name)
    if len(names) < 2:
        return ""
    return "; ".join(f"{release} on {', '.join(each)}" for release, each in names.items())


def protocol_split(bus: BusStatus, members: Sequence[Named], state: State) -> Verdict | None:
    """Name the devices whose gossip this one cannot read. `members` supplies their names."""
    known = {one.node: one for one in members if one.name}
    for age, devices, advice in (
        ("older", bus.older, "Update coeld there."),
        ("newer", bus.newer, UPDATE_HERE),
    ):
        if named := [known.get(one.node, one) for one in devices]:
            summary = f"The version of coeld on {names_text(named)} is {age}, and incompatible."
            return Verdict(state, summary, advice)
    return None


def version_split(status: DaemonStatus, state: State) -> Verdict | None:
    """Name the devices that this one cannot work with because of their version or records."""
    if split := protocol_split(status.bus, incompatible(status), state):
        return split
    names = {one.node: one for one in status.network.members if one.name}
    if ignored := [names.get(m.node, m) for m in present(status) if m.node in status.bus.ignored]:
        advice = f"{as_sentence(status.bus.ignored[ignored[0].node])} Check agent.toml there."
        return Verdict(state, f"This device ignores {names_text(ignored)}.", advice)
    return None
