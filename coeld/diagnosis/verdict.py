"""Decides from `/status` how the swarm is, why, and what helps. It does no I/O.

`coeld status`, `coeld doctor`, the page, the log and Home Assistant all show this one verdict. Its
summary contains no running figures, so that it changes only when the situation does.
"""

import re
import shlex
import time
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import structs

from coeld.diagnosis.advice import BROKEN_MODEL, ONE_WAY, REJOIN, as_sentence, has_other_key
from coeld.diagnosis.brokers import unshared_broker_advice, without_broker
from coeld.diagnosis.lost_models import lost_models
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_faults import device_faults
from coeld.wire.status_host import DamageStatus
from coeld.wire.status_network import BusStatus, IncompatibleDevice, KnownMember, PathStatus
from coeld.wire.status_node import MemberStatus

Named = MemberStatus | KnownMember | PathStatus | IncompatibleDevice
"""Each of these has the `node` and the `name` of a device."""

UNLOADED: Final = "the default model was unloaded: the next request opens it"
SEARCHING: Final = "this device is looking for the swarm of its join token"
DAMAGED: Final = "is missing or damaged"
"""The store says this of a file that it cannot use."""
READ_ONLY: Final = (
    "Linux does that to a card or disk that fails. Nothing can be saved or repaired on it: copy "
    "what you need and replace it, or mount it for writing."
)
STILL_ANSWERS: Final = "The model still answers."
SEARCH_S: Final = 10.0
"""For this long after its start, a device looks for the members before it calls them away."""
NAMED_MAX: Final = 3
"""One sentence names at most this many devices."""
UPDATE_HERE: Final = "Update coeld here."
FIRST_MODEL: Final = "granite-3.1-1b-a400m"


def decide(status: DaemonStatus, now: float) -> Verdict:
    """Return the verdict at Unix time `now`. Of several causes, it names the one to mend first."""
    if _can_answer(status):
        if failing := _needs_faulty_device(status) or _broken_model(status):
            return failing
        verdict = next(_impairments(status, now), None) or _ready(status)
        lost = [*lost_models(status)]
        verdict = structs.replace(verdict, summary=" ".join([verdict.summary, *lost]))
        if verdict.state == "degraded":
            answers = f"{_model(status)} still answers." if lost else STILL_ANSWERS
            return structs.replace(verdict, advice=f"{answers} {verdict.advice}")
        return verdict
    if failure := _own_failure(status):
        return failure
    obstacle = _obstacle(status)
    if obstacle is None:
        return _version_split(status, "starting") or _starting(status, now)
    # A missing member or engine explains a lack of memory, of weights or of any model.
    return _missing_members(status, now, "unavailable") or _needs_faulty_device(status) or obstacle


def present(status: DaemonStatus) -> list[MemberStatus]:
    """Return the devices that are running, this one included."""
    return [one for one in status.node.members if one.is_present]


def other_versions(status: DaemonStatus) -> list[MemberStatus]:
    """Return the running devices that have another build of coeld than this one."""
    versions = {one.node: one.coeld_version for one in present(status)}
    own = versions.get(status.node.me)
    return [one for one in present(status) if one.name and versions[one.node] != own]


def incompatible(status: DaemonStatus) -> list[IncompatibleDevice]:
    """Return the devices that speak another protocol, with any name that is known of them."""
    known: list[Named] = [*status.node.members, *status.network.members]
    names = {one.node: one.name for one in known}
    devices = *status.bus.older, *status.bus.newer
    return [structs.replace(one, name=one.name or names.get(one.node, "")) for one in devices]


def away(status: DaemonStatus) -> list[KnownMember]:
    """Return the members that are not running. Only an encrypted swarm remembers its members;
    in another, they are those that gossip calls dead."""
    if not status.network.encrypted:
        dead = (one for one in status.node.members if one.status == "dead")
        return [KnownMember(node=one.node, name=one.name, last_seen=None) for one in dead]
    running = {one.node for one in present(status)}
    return [one for one in status.network.members if one.node not in running]


def since(last_seen: float | None, now: float) -> str:
    """Return " since 21:26", with the date unless that is today, or "" for an unknown time."""
    if last_seen is None:
        return ""
    then = time.localtime(last_seen)
    is_today = then[:3] == time.localtime(now)[:3]
    return time.strftime(" since %H:%M" if is_today else " since %Y-%m-%d %H:%M", then)


def _can_answer(status: DaemonStatus) -> bool:
    engine, routes = status.engine, status.node.routes
    if engine.trouble == UNLOADED or _has_only_encoders(status):
        return True
    if status.node.lost_weights:
        return False
    return not engine.trouble and 0 < routes.total == routes.covered


def _needs_faulty_device(status: DaemonStatus) -> Verdict | None:
    for fault, devices in device_faults(status):
        if needed := [one for one in devices if one.node in status.node.routes.blocked_by]:
            state: State = "unavailable" if any(one.relapses > 1 for one in needed) else "starting"
            advice = f"No other device can take that share. {fault.advice}"
            return Verdict(state, fault.template.format(_names(needed)), advice)
    return None


def _broken_model(status: DaemonStatus) -> Verdict | None:
    """Other prompts may work, so this must not make a health check turn all clients away."""
    if not any(one.computes_nan for one in present(status)):
        return None
    summary = f"{_model(status)} is broken: it has computed NaN on several devices."
    return Verdict("degraded", summary, BROKEN_MODEL)


def _has_only_encoders(status: DaemonStatus) -> bool:
    kinds = {model.kind for model in status.models}
    is_expected = status.agent.default_model or status.installs
    return bool(kinds) and kinds <= {"embedding", "reranker"} and not is_expected


def _ready(status: DaemonStatus) -> Verdict:
    if _has_only_encoders(status):
        return Verdict("ready", "Embedding models can answer; no chat model is installed.")
    if status.engine.trouble == UNLOADED:
        return Verdict("ready", f"{_model(status)} is unloaded, and the next request loads it.")
    count = len(present(status))
    where = "this device" if count == 1 else f"a swarm of {count} devices"
    summary = f"{_model(status)} can answer on {where}."
    if count > 1 and (busy := [one for one in present(status) if one.busy]):
        summary += f" Other programs keep {_names(busy)} busy."
    return Verdict("ready", summary)


def _impairments(status: DaemonStatus, now: float) -> Iterator[Verdict]:
    """Yield the reasons why a swarm that answers works with less than it had."""
    if error := status.agent.store_trouble:
        yield Verdict("degraded", "The model store cannot be read.", as_sentence(error))
    yield from _storage_faults(status)
    for fault, devices in device_faults(status):
        yield Verdict("degraded", fault.template.format(_names(devices)), fault.advice)
    if short := [one for one in present(status) if one.lacks_kv_memory]:
        summary = f"Memory is so short on {_names(short)} that only short prompts fit."
        yield Verdict("degraded", summary, "End other programs there, or choose a smaller model.")
    if missing := _missing_members(status, now, "degraded"):
        yield missing
    yield from _bad_paths(status)
    for link in status.bus.links:
        if link.external and not link.up and link.trouble:
            summary = f"The MQTT broker {link.host}:{link.port} cannot be used."
            yield Verdict("degraded", summary, as_sentence(link.trouble))
    if full := [one for one in present(status) if one.disk_full]:
        yield _full_disk(status, full)
    if error := status.engine.load_trouble:
        yield _load_failure(status, "degraded", error)
    if failing := [one for one in present(status) if one.failing]:
        summary = f"Some weights cannot be loaded on {_names(failing)}."
        yield Verdict("degraded", summary, "If this lasts, run `coeld doctor` there.")
    if at_risk := status.node.table_at_risk:
        summary = (
            f"The disks are too small for a second copy of {_model(status)}'s embedding table."
        )
        yield Verdict("degraded", summary, as_sentence(at_risk))
    if status.node.routes.requantized:
        summary = f"Memory is short, so parts of {_model(status)} run in 4 bits: answers are worse."
        yield Verdict("degraded", summary, _more_memory(status), "coeld invite")
    avoided = {*status.engine.avoided, *(row.node for row in status.health)}
    if slow := [one for one in present(status) if one.node in avoided]:
        summary = f"Requests avoid {_names(slow)} for now, after slow or failed replies."
        yield Verdict("degraded", summary, "If this lasts, check the load and the network there.")


def _storage_faults(status: DaemonStatus) -> Iterator[Verdict]:
    """Yield the read-only disks of all devices, and the files that they cannot repair."""
    if read_only := [one for one in present(status) if one.read_only]:
        summary = f"The card or disk of {_names(read_only)} is read-only."
        if status.sensors.disk.blocked and read_only == [status.node.this_device]:
            advice = f"{READ_ONLY} If the store was moved, let the service write there:"
            yield Verdict("degraded", summary, advice, "sudo coeld service install")
        yield Verdict("degraded", summary, READ_ONLY)
    for damage in status.storage.damaged:
        yield _damaged_file("degraded", damage)
    for one in present(status):
        if one.damaged_file and one.node != status.node.me:
            summary = f"{one.damaged_file} on {_name(one)} is damaged."
            yield Verdict("degraded", summary, "Run `coeld doctor` there.")


def _full_disk(status: DaemonStatus, devices: Sequence[MemberStatus]) -> Verdict:
    where = f"in {status.storage.full}" if status.storage.full else "there"
    return Verdict(
        "degraded",
        f"The card or disk of {_names(devices)} is full.",
        f"Too little is free {where} to store more weights or cached prompts. Delete files or a "
        "model (`coeld model rm NAME`), or lower device.disk_free_mb in agent.toml.",
    )


def _damaged_file(state: State, damage: DamageStatus) -> Verdict:
    return Verdict(state, f"{damage.path} on this device is damaged.", damage.advice)


def _missing_members(status: DaemonStatus, now: float, state: State) -> Verdict | None:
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
    if split := _version_split(status, state):
        return split
    if not missing:
        return _locked_out(status, state) or _never_met(status, state)
    return without_broker(status, state) or _away(status, now, state)


def _away(status: DaemonStatus, now: float, state: State) -> Verdict:
    network, missing = status.network, away(status)
    other_key = {path.node for path in network.paths if has_other_key(path)}
    if rekeyed := [one for one in missing if one.node in other_key]:
        summary = f"The swarm's key on {_names(rekeyed)} differs from this device's."
        advice = f"Members settle that within a minute, unless one is locked out. {REJOIN}"
        return Verdict(state, summary, advice)
    heard_of = {one.node for one in status.node.members}
    is_unheard = any(one.node not in heard_of for one in missing)
    if is_unheard and status.agent.uptime_s < SEARCH_S:
        return Verdict("starting", f"This device is looking for {_names(missing)}.")
    consequence = ", and the rest cannot answer" if state == "unavailable" else ""
    summary = f"{_absence(missing, now)}{consequence}."
    them, they, verb = ("it", "it", "is") if len(missing) == 1 else ("them", "they", "are")
    advice = f"Check that {_names(missing)} {verb} on, and that coeld runs there"
    if hint := unshared_broker_advice(status, missing):
        advice += f". If so, {hint}"
    if state == "unavailable" or not network.encrypted:  # a removal would mend nothing
        return Verdict(state, summary, f"{advice}.")
    advice += f". Only if {they} {verb} gone for good, remove {them} from the swarm:"
    return Verdict(state, summary, advice, _removal(missing, present(status)))


def _locked_out(status: DaemonStatus, state: State) -> Verdict | None:
    if not (devices := status.network.locked_out):
        return None
    verb = "is" if len(devices) == 1 else "are"
    others: list[Named] = [*devices[1:], *present(status)]
    return Verdict(
        state,
        f"{_names(devices)} {verb} locked out, after being away when a device was removed.",
        "Get a CODE with `coeld invite` here, and run `coeld leave && coeld join CODE` there. Only "
        f"if {_name(devices[0])} is gone for good, remove it:",
        _removal(devices[:1], others),
    )


def protocol_split(bus: BusStatus, members: Sequence[Named], state: State) -> Verdict | None:
    """Name the devices whose gossip this one cannot read. `members` supplies their names."""
    known = {one.node: one for one in members if one.name}
    for age, devices, advice in (
        ("older", bus.older, "Update coeld there."),
        ("newer", bus.newer, UPDATE_HERE),
    ):
        if named := [known.get(one.node, one) for one in devices]:
            summary = f"The version of coeld on {_names(named)} is {age}, and incompatible."
            return Verdict(state, summary, advice)
    return None


def _version_split(status: DaemonStatus, state: State) -> Verdict | None:
    """Name the devices that this one cannot work with because of their version or records."""
    if split := protocol_split(status.bus, incompatible(status), state):
        return split
    names = {one.node: one for one in status.network.members if one.name}
    if ignored := [names.get(m.node, m) for m in present(status) if m.node in status.bus.ignored]:
        advice = f"{as_sentence(status.bus.ignored[ignored[0].node])} Check agent.toml there."
        return Verdict(state, f"This device ignores {_names(ignored)}.", advice)
    # Devices that still gossip may differ in their engines' protocol or numerics.
    avoided = status.engine.avoided
    if others := [one for one in other_versions(status) if one.node in avoided]:
        summary = f"Requests fail on {_names(others)}, where the version of coeld differs."
        return Verdict(state, summary, "Install the same version on all devices.")
    return None


def _never_met(status: DaemonStatus, state: State) -> Verdict | None:
    """Notice a device that has joined a swarm, but has not reached any of its members yet."""
    network = status.network
    if not network.encrypted or len(present(status)) > 1:
        return None
    is_cut_off = any(path.address is None for path in network.paths)
    if state == "unavailable":  # a stored address may be outdated, so it counts only in need
        is_new = status.agent.uptime_s < SEARCH_S  # the first records may be on their way
        is_cut_off |= any(is_new or not link.up for link in status.bus.links)
    if not is_cut_off:
        return None
    if status.agent.uptime_s < SEARCH_S:
        return Verdict("starting", "This device is looking for the rest of its swarm.")
    advice = "Switch the others on, and see which addresses were tried:"
    return Verdict(state, "This device cannot reach the rest of its swarm.", advice, "coeld doctor")


def _absence(missing: Sequence[KnownMember], now: float) -> str:
    latest = max((one.last_seen for one in missing if one.last_seen), default=None)
    verb = "has" if len(missing) == 1 else "have"
    return f"{_names(missing)} {verb} been away{since(latest, now) or ' for a while'}"


def _removal(missing: Sequence[KnownMember], running: Sequence[Named]) -> str:
    """A removal also locks out the other members that are away, which `--yes` confirms."""
    first = missing[0]
    others: list[Named] = [*missing[1:], *running]
    is_ambiguous = any(one.name == first.name for one in others)
    device = first.node if is_ambiguous or first.name.startswith("-") else _name(first)
    return f"coeld remove {shlex.quote(device)} --gone{' --yes' if missing[1:] else ''}"


def _bad_paths(status: DaemonStatus) -> Iterator[Verdict]:
    """A device that has just fallen silent is more likely off than cut off, and soon counts as
    away."""
    running = {one.node for one in present(status) if one.status == "alive"}
    paths = [path for path in status.network.paths if path.node in running]
    if cut := [path for path in paths if path.address is None]:
        summary = f"This device cannot reach {_names(cut)} directly."
        yield Verdict("degraded", summary, "See which addresses were tried:", "coeld doctor")
    if one_way := [path for path in paths if path.reaches_us is False]:
        yield Verdict("degraded", f"{_names(one_way)} cannot reach this device.", ONE_WAY)
    if slower := [path for path in paths if path.lost_cable]:
        way = "Wi-Fi" if slower[0].kind == "wifi" else "a virtual network"
        yield Verdict(
            "degraded",
            f"The link to {_names(slower)} fell back from a cable to {way}, which is slower.",
            "Check the cable at both ends: coeld returns to it by itself. Only if it is meant "
            "to stay out, silence this warning:",
            "coeld doctor --accept-links",
        )


def _own_failure(status: DaemonStatus) -> Verdict | None:
    """Return a cause on this device that no other device can mend."""
    if error := status.agent.store_trouble:
        return Verdict("unavailable", "The model store cannot be read.", as_sentence(error))
    for damage in status.storage.damaged:
        if damage.model == _model(status) and damage.path.endswith(".json"):
            return _damaged_file("unavailable", damage)
    if status.engine.failed and not status.weights.download:
        summary = f"{_model(status)} cannot be opened."
        error = status.engine.trouble
        if DAMAGED in error:
            return Verdict("unavailable", summary, *_repair(status, error))
        return Verdict("unavailable", summary, as_sentence(error))
    return None


def _obstacle(status: DaemonStatus) -> Verdict | None:
    """Return what prevents answers until somebody acts; None if waiting is enough."""
    model = _model(status)
    if status.weights.download or any(one.device for one in status.installs):
        return None
    if not status.agent.store_listed or _opening_elsewhere(status):
        return None
    if missing_bytes := status.node.routes.missing_bytes:
        who = "The devices have" if present(status)[1:] else "This device has"
        return Verdict(
            "unavailable",
            f"{who} too little memory for {model}.",
            f"{max(1, round(missing_bytes / 1e6)):,} MB are missing. {_more_memory(status)}",
            "coeld invite",
        )
    if lost := status.node.lost_weights:
        return Verdict("unavailable", f"Some weights of {model} are lost.", as_sentence(lost))
    if error := status.engine.load_trouble or status.weights.error:
        return _load_failure(status, "unavailable", error)
    if status.installs:
        summary = f"Installing {status.installs[0].name} has failed."
        return Verdict("unavailable", summary, as_sentence(status.engine.trouble))
    if status.node.model or any(one.default and one.devices for one in status.models):
        return None
    name = status.agent.default_model
    join = "Join a swarm that has one (`coeld invite` there, `coeld join CODE` here), or install"
    return Verdict(
        "unavailable",
        f"{name} is not installed." if name else "No model is installed.",
        f"{'Install' if status.network.encrypted else join} {'it' if name else 'a model'}:",
        _add_command(status, name),
    )


def _more_memory(status: DaemonStatus) -> str:
    """Advise on a lack of memory. The command that follows is `coeld invite`."""
    add = "add a device: run `coeld join CODE` there, with a CODE from:"
    if status.agent.budget_is_measured:
        return f"End other programs, choose a smaller model, or {add}"
    me = status.node.this_device
    return (
        f"coeld may use {me.memory_budget_bytes / 1e6:,.0f} MB here: raise memory.budget_mb in "
        f"agent.toml, choose a smaller model, or {add}"
    )


def _add_command(status: DaemonStatus, name: str) -> str:
    """SOURCE stands for a file or repository that the daemon does not know."""
    source = status.agent.model_source if name else FIRST_MODEL
    words = [source] if source else ["SOURCE", "--name", name]
    return shlex.join(["coeld", "model", "add", *words, "--store", status.agent.store_dir])


def _opening_elsewhere(status: DaemonStatus) -> list[MemberStatus]:
    """Return the other devices that will offer their memory once they have opened the model."""
    others = (one for one in present(status) if one.node != status.node.me)
    if not status.node.routes.missing_bytes:
        return []
    return [
        one
        for one in others
        if one.opening and one.versions and one.versions.model == _model(status)
    ]


def _load_failure(status: DaemonStatus, state: State, error: str) -> Verdict:
    summary = "Some weights cannot be loaded on this device."
    if DAMAGED in error:
        return Verdict(state, summary, *_repair(status, error))
    return Verdict(state, summary, f"{as_sentence(error)} Check all files:", "coeld doctor --fix")


def _repair(status: DaemonStatus, error: str) -> tuple[str, str]:
    """Return the advice and the command for damaged weights."""
    name, me = _model(status), status.node.me
    cause = "Some of the model's files are missing or damaged"
    if path := re.search(r"blob (.+?[0-9a-f]{64})", error):
        cause += f", such as {path[1]}"
    if any(one.name == name and one.devices == [me] for one in status.models):
        advice = f"{cause}, and no running device has a copy. Repeat its installation:"
        return advice, _add_command(status, name)
    return f"{cause}, and are being fetched again. If this lasts, run:", "coeld doctor --fix"


def _starting(status: DaemonStatus, now: float) -> Verdict:
    model, routes = _model(status), status.node.routes
    if download := status.weights.download:
        summary = f"This device is fetching its part of {model}."
        done = download.done_bytes / max(1, download.total_bytes)
        return Verdict("starting", summary, progress=done, remaining_s=download.remaining_s)
    install = next((one for one in status.installs if one.device), None)
    if install and not status.node.model:
        summary = f"{install.name} is being installed on {install.device}."
        return Verdict("starting", summary, progress=install.progress)
    if opening := _opening_elsewhere(status):
        return Verdict("starting", f"{model} is being fetched or opened on {_names(opening)}.")
    if not status.agent.store_listed and not status.node.model:
        return Verdict("starting", "This device is reading its model store.")
    if status.engine.restarts and status.engine.trouble:
        return Verdict("starting", as_sentence(status.engine.trouble))
    progress = routes.covered / routes.total if routes.epoch else None
    if (missing := away(status)) and status.agent.uptime_s >= SEARCH_S:
        summary = f"{_absence(missing, now)}, and the rest of the swarm is taking over."
        return Verdict("starting", summary, progress=progress)
    return Verdict("starting", f"{model} is being loaded.", progress=progress)


def _model(status: DaemonStatus) -> str:
    opened = status.node.model
    return opened.name if opened else status.agent.default_model or "The model"


def _name(device: Named) -> str:
    return device.name or device.node


def _names(devices: Sequence[Named]) -> str:
    names = sorted(map(_name, devices))
    if len(names) > NAMED_MAX:
        names[NAMED_MAX - 1 :] = [f"{len(names) - NAMED_MAX + 1} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
