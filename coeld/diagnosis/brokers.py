"""Recognizes when `swarm.brokers_only` keeps the members of a swarm apart. No I/O."""

from collections.abc import Sequence
from typing import Final

from coeld.diagnosis.advice import as_sentence
from coeld.settings.network import joined_address
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_network import KnownMember

REMOVE: Final = "remove `brokers_only = true` from the settings"


def without_broker(status: DaemonStatus, state: State) -> Verdict | None:
    """Explain missing members, if this device depends on brokers and can use none."""
    links = status.bus.links
    if status.bus.topology != "external" or not links or any(k.up or not k.trouble for k in links):
        return None
    change = REMOVE if status.network.encrypted else "set `brokers_only = false` in the settings"
    return Verdict(
        state,
        f"The MQTT broker {joined_address(links[0].host, links[0].port)} cannot be used, and "
        "swarm.brokers_only allows no other way to the other devices.",
        f"{as_sentence(links[0].trouble)} To do without it, {change} of all devices, and restart "
        "coeld.",
    )


def unshared_broker_advice(status: DaemonStatus, missing: Sequence[KnownMember]) -> str:
    """Return advice if a missing member has answered on its port lately, but does not gossip."""
    reachable = {path.node for path in status.network.paths if path.address}
    if not any(one.node in reachable for one in missing):
        return ""
    where = "here" if status.bus.topology == "external" else "there"
    return f"{REMOVE} {where}, or give all devices the same swarm.brokers"
