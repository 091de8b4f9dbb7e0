"""Gives the verdicts on members that are away, locked out or badly connected. No I/O."""

import shlex
import time
from collections.abc import Iterator, Sequence
from typing import Final

from coeld.diagnosis.advice import ONE_WAY, REJOIN, as_sentence, has_other_key, is_refused
from coeld.diagnosis.brokers import unshared_broker_advice, without_broker
from coeld.diagnosis.devices import Named, away, name_or_id, names_text, present
from coeld.diagnosis.releases import version_split
from coeld.ids import NodeId
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_network import KnownMember

SEARCHING: Final = "this device is looking for the swarm of its join token"
SEARCH_S: Final = 10.0
"""For this long after its start, a device looks for the members before it calls them away."""
OWN_NETWORK: Final = "This device reaches no other member: check its own cable or Wi-Fi first."


def missing_members(status: DaemonStatus, now: float, state: State) -> Verdict | None:
    """Explain why this device is not together with all of its swarm, if it is not."""
    network, missing = status.network, away(status)
    if member := network.excluded_by:
        return Verdict(
            state,
            "This device was removed from its swarm, or was away when another one was.",
            f"To join again, get a CODE with `coeld invite` on {member}, then run:",
            "coeld leave && coeld join CODE",
        )
    if network.token_trouble == SEARCHING:
        return Verdict("starting", as_sentence(SEARCHING))
    if error := network.token_trouble:
        return Verdict(state, "This device has not joined with its token.", as_sentence(error))
    if split := version_split(status, state):
        return split
    if not missing:
        return _locked_out(status, state) or _never_met(status, state)
    return without_broker(status, state) or _away(status, now, state)


def is_cut_off(status: DaemonStatus) -> bool:
    """Return whether this device has lost all other members, and its own network may be the cause.

    That is ruled out for a member that has announced its stop, or whose machine still replies.
    """
    if len(present(status)) > 1:
        return False
    replying = {path.node for path in status.network.paths if path.address or is_refused(path)}
    return bool({one.node for one in away(status)} - replying - _stopped(status))


def _stopped(status: DaemonStatus) -> set[NodeId]:
    return {one.node for one in status.node.members if one.status == "left"}


def _away(status: DaemonStatus, now: float, state: State) -> Verdict:
    network, missing = status.network, away(status)
    other_key = {path.node for path in network.paths if has_other_key(path)}
    if rekeyed := [one for one in missing if one.node in other_key]:
        summary = f"The swarm's key on {names_text(rekeyed)} differs from this device's."
        advice = f"Members settle that within a minute, unless one is locked out. {REJOIN}"
        return Verdict(state, summary, advice)
    heard_of = {one.node for one in status.node.members}
    is_unheard = any(one.node not in heard_of for one in missing)
    if is_unheard and status.agent.uptime_s < SEARCH_S:
        return Verdict("starting", f"This device is looking for {names_text(missing)}.")
    consequence = ", and the rest cannot answer" if state == "unavailable" else ""
    summary = f"{absence_text(missing, now)}{consequence}."
    return Verdict(state, summary, *_away_advice(status, missing, state))


def _away_advice(
    status: DaemonStatus, missing: Sequence[KnownMember], state: State
) -> tuple[str, str]:
    """Return the advice and its command.

    A removal cannot be undone, and locks out every member that is away. So it is advised only for
    a single member, and only if nothing else explains its absence.
    """
    names = names_text(missing)
    check = f"Check that {names} {'are' if missing[1:] else 'is'} on, and that coeld runs there."
    if replaced := [alias.targets[0] for alias in status.fallbacks if alias.has_fallen_back]:
        check = f"To use {replaced[0]} again, wake {names}."
    if is_cut_off(status):
        return f"{OWN_NETWORK} {check}", ""
    port_open = {path.node for path in status.network.paths if path.address}
    reached = [one for one in missing if one.node in port_open]
    broker_advice = unshared_broker_advice(status) if reached else ""
    if hung := [one for one in reached if one.node not in _stopped(status)]:
        advice = (
            f"The port of {names_text(hung)} is open, but coeld does not reply: restart it there."
        )
        return f"{advice} {broker_advice}".rstrip(), ""
    if broker_advice:  # it may have been stopped to change its settings
        return f"{check} {broker_advice}", ""
    if replaced or missing[1:] or state == "unavailable" or not status.network.encrypted:
        return check, ""
    advice = f"{check} Only if it is gone for good, remove it from the swarm:"
    return advice, _removal(missing[0], present(status))


def _removal(device: KnownMember, others: Sequence[Named]) -> str:
    is_ambiguous = any(one.name == device.name for one in others)
    word = device.node if is_ambiguous or device.name.startswith("-") else name_or_id(device)
    return f"coeld remove {shlex.quote(word)} --gone"


def _locked_out(status: DaemonStatus, state: State) -> Verdict | None:
    if not (devices := status.network.locked_out):
        return None
    verb = "is" if len(devices) == 1 else "are"
    others: list[Named] = [*devices[1:], *present(status)]
    return Verdict(
        state,
        f"{names_text(devices)} {verb} locked out, after being away when a device was removed.",
        "Get a CODE with `coeld invite` here, and run `coeld leave && coeld join CODE` there. Only "
        f"if {name_or_id(devices[0])} is gone for good, remove it:",
        _removal(devices[0], others),
    )


def _never_met(status: DaemonStatus, state: State) -> Verdict | None:
    """Notice a device that has joined a swarm, but has not reached any of its members yet."""
    network = status.network
    if not network.encrypted or len(present(status)) > 1:
        return None
    is_unreached = any(path.address is None for path in network.paths)
    if state == "unavailable":  # a stored address may be outdated, so it counts only in need
        is_new = status.agent.uptime_s < SEARCH_S  # the first records may be on their way
        is_unreached |= any(is_new or not link.up for link in status.bus.links)
    if not is_unreached:
        return None
    if status.agent.uptime_s < SEARCH_S:
        return Verdict("starting", "This device is looking for the rest of its swarm.")
    advice = "Check the network, switch the others on, and see which addresses were tried:"
    return Verdict(state, "This device cannot reach the rest of its swarm.", advice, "coeld doctor")


def absence_text(missing: Sequence[KnownMember], now: float) -> str:
    latest = max((one.last_seen for one in missing if one.last_seen), default=None)
    verb = "has" if len(missing) == 1 else "have"
    return f"{names_text(missing)} {verb} been away{since(latest, now) or ' for a while'}"


def since(last_seen: float | None, now: float) -> str:
    """Return " since 21:26", with the date unless that is today, or "" for an unknown time."""
    if last_seen is None:
        return ""
    then = time.localtime(last_seen)
    is_today = then[:3] == time.localtime(now)[:3]
    return time.strftime(" since %H:%M" if is_today else " since %Y-%m-%d %H:%M", then)


def bad_paths(status: DaemonStatus) -> Iterator[Verdict]:
    """A device that has just fallen silent is more likely off than cut off, and soon counts as
    away."""
    running = {one.node for one in present(status) if one.status == "alive"}
    paths = [path for path in status.network.paths if path.node in running]
    if cut := [path for path in paths if path.address is None]:
        summary = f"This device cannot reach {names_text(cut)} directly."
        yield Verdict("degraded", summary, "See which addresses were tried:", "coeld doctor")
    if one_way := [path for path in paths if path.reaches_us is False]:
        yield Verdict("degraded", f"{names_text(one_way)} cannot reach this device.", ONE_WAY)
    if slower := [path for path in paths if path.lost_cable]:
        way = "Wi-Fi" if slower[0].kind == "wifi" else "a virtual network"
        yield Verdict(
            "degraded",
            f"The link to {names_text(slower)} fell back from a cable to {way}, which is slower.",
            "Check the cable at both ends: coeld returns to it by itself. Only if it is meant "
            "to stay out, silence this warning:",
            "coeld doctor --accept-links",
        )
