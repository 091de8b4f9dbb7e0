"""Describes members that run other releases of coeld than this device. No I/O.

Releases that can read each other's gossip work together, so such a difference is no fault.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from coeld.diagnosis.advice import as_sentence
from coeld.diagnosis.devices import Named, describe_devices, incompatible, names_text, present
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_network import BusStatus
from coeld.wire.status_node import MemberStatus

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


def unreadable_models(status: DaemonStatus) -> Iterator[str]:
    """Yield a sentence for each model whose store format is too new for a running device."""
    for model in sorted({name for one in present(status) for name in one.unreadable_models}):
        yield _takes_no_share(model, _too_old_for(model, status))


def needs_older_member(status: DaemonStatus) -> Verdict | None:
    """Explain a lack of memory for the described model, if some devices cannot read it."""
    if not (devices := _too_old_for(status.model_name, status)):
        return None
    advice = f"The other devices have too little memory. Upgrade coeld on {names_text(devices)}."
    return Verdict("unavailable", _takes_no_share(status.model_name, devices), advice)


def _too_old_for(model: str, status: DaemonStatus) -> list[MemberStatus]:
    return [one for one in present(status) if model in one.unreadable_models]


def _takes_no_share(model: str, devices: Sequence[MemberStatus]) -> str:
    if (version := devices[0].unreadable_models[model]) > 1:
        model = f"version {version} of {model}"
    return (
        f"The older release of coeld on {names_text(devices)} cannot read {model}, and takes no "
        "share of it until it is upgraded."
    )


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
