"""Recognizes when `swarm.brokers_only` keeps the members of a swarm apart. No I/O."""

from typing import Final

from coeld.diagnosis.advice import as_sentence
from coeld.settings.network import joined_address
from coeld.wire.status import DaemonStatus, State, Verdict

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


def unshared_broker_advice(status: DaemonStatus) -> str:
    """Return further advice on a member whose port is open but whose gossip does not arrive. That
    is "" unless this device depends on brokers, or knows a broker that it cannot use."""
    if status.bus.topology == "external":
        where = "here"
    elif any(link.external and not link.up for link in status.bus.links):
        where = "there"
    else:
        return ""
    return f"If it runs well, {REMOVE} {where}, or give all devices the same swarm.brokers."
