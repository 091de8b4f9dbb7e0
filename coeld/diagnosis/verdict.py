"""Decides from `/status` how the swarm is, why, and what helps. It does no I/O.

`coeld status`, `coeld doctor`, the page, the log and Home Assistant all show this one verdict. Its
summary contains no running figures, so that it changes only when the situation does.
"""

from collections.abc import Iterator
from typing import Final

from msgspec import structs

from coeld.diagnosis.absence import SEARCH_S, absence_text, bad_paths, missing_members
from coeld.diagnosis.advice import as_sentence
from coeld.diagnosis.clocks import wrong_clocks
from coeld.diagnosis.device_faults import device_faults
from coeld.diagnosis.devices import away, names_text, present
from coeld.diagnosis.lost_models import lost_models
from coeld.diagnosis.problems import BROKEN_MODEL
from coeld.diagnosis.releases import (
    needs_older_member,
    unreadable_models,
    version_split,
)
from coeld.diagnosis.storage import (
    DAMAGED,
    add_command,
    damaged_file,
    full_disk,
    load_failure,
    repair_advice,
    storage_faults,
    unstored_fallbacks,
)
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_node import MemberStatus, RoutesStatus

UNLOADED: Final = "the default model was unloaded: the next request opens it"
STILL_ANSWERS: Final = "The model still answers."
OFFLOAD_SLOWDOWN_MIN: Final = 3
"""Offloading impairs the swarm if a token takes at least this many times as long for it."""


def decide(status: DaemonStatus, now: float) -> Verdict:
    """Return the verdict at Unix time `now`. Of several causes, it names the one to mend first."""
    verdict = _of_answers(status, now)
    return structs.replace(verdict, summary=" ".join([verdict.summary, *wrong_clocks(status)]))


def _of_answers(status: DaemonStatus, now: float) -> Verdict:
    if _fallback_awaits_request(status) or _is_dormant(status):  # it is like an unloaded default
        node = structs.replace(status.node, model=None, routes=RoutesStatus())
        engine = structs.replace(status.engine, trouble=UNLOADED, load_trouble="")
        status = structs.replace(status, node=node, engine=engine)
    if _can_answer(status):
        if failing := _needs_faulty_device(status) or _broken_model(status):
            return failing
        verdict = next(_impairments(status, now), None) or _ready(status)
        lost = [*lost_models(status)]
        notes = *lost, *unreadable_models(status), *_reduced_images(status)
        summary = " ".join([verdict.summary, *notes])
        verdict = structs.replace(verdict, summary=summary)
        if verdict.state == "degraded":
            answers = f"{status.model_name} still answers." if lost else STILL_ANSWERS
            return structs.replace(verdict, advice=f"{answers} {verdict.advice}")
        return verdict
    if failure := _own_failure(status):
        return failure
    obstacle = _obstacle(status)
    if obstacle is None:
        return version_split(status, "starting") or _starting(status, now)
    # A missing member or engine explains a lack of memory, of weights or of any model.
    return missing_members(status, now, "unavailable") or _needs_faulty_device(status) or obstacle


def _fallback_awaits_request(status: DaemonStatus) -> bool:
    """Return whether the default is a fallback that gets its memory at the next request. Until
    then the target that it replaces stays open, in case the missing device returns."""
    models, default = {one.name: one for one in status.models}, status.agent.default_model
    fallback = models.get(default)
    if fallback is None or fallback.missing_bytes or not fallback.devices:
        return False
    replaced = {
        name
        for alias in status.fallbacks
        if alias.answering == default
        for name in alias.targets[: alias.targets.index(default)]
        if name in models and models[name].state != "closed"
    }
    if fallback.state == "closed":
        return status.model_name in replaced
    return bool(replaced and status.model_name == default and status.node.routes.missing_bytes)


def _is_dormant(status: DaemonStatus) -> bool:
    """Return whether this device is paused and alone, and loads the model at the next request."""
    engine, node = status.engine, status.node
    if present(status)[1:] or not node.this_device.sparing or _can_answer(status):
        return False
    if engine.trouble or engine.load_trouble or node.lost_weights:
        return False
    shown = (one for one in status.models if one.name == status.model_name)
    return any(not (one.missing_bytes or one.running or one.waiting) for one in shown)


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
            return Verdict(state, fault.template.format(names_text(needed)), advice)
    return None


def _broken_model(status: DaemonStatus) -> Verdict | None:
    """Other prompts may work, so this must not make a health check turn all clients away."""
    if not any(one.computes_nan for one in present(status)):
        return None
    summary = f"{status.model_name} is broken: it has computed NaN on several devices."
    return Verdict("degraded", summary, BROKEN_MODEL)


def _has_only_encoders(status: DaemonStatus) -> bool:
    kinds = {model.kind for model in status.models}
    is_expected = status.agent.default_model or status.installs
    return bool(kinds) and kinds <= {"embedding", "reranker"} and not is_expected


def _ready(status: DaemonStatus) -> Verdict:
    if _has_only_encoders(status):
        return Verdict("ready", "Embedding models can answer; no chat model is installed.")
    if status.engine.trouble == UNLOADED:
        return Verdict("ready", f"{status.model_name} is unloaded, and the next request loads it.")
    count = len(present(status))
    where = "this device" if count == 1 else f"a swarm of {count} devices"
    summary = f"{status.model_name} can answer on {where}."
    if count > 1 and (busy := [one for one in present(status) if one.busy]):
        summary += f" Other programs keep {names_text(busy)} busy."
    return Verdict("ready", summary)


def _reduced_images(status: DaemonStatus) -> Iterator[str]:
    for model in status.models:
        if model.reduces_images and (model.default or model.state != "closed"):
            yield f"Memory is short, so {model.name} sees large images at a reduced resolution."


def _impairments(status: DaemonStatus, now: float) -> Iterator[Verdict]:
    """Yield the reasons why a swarm that answers works with less than it had."""
    if error := status.agent.store_trouble:
        yield Verdict("degraded", "The model store cannot be read.", as_sentence(error))
    yield from storage_faults(status)
    for fault, devices in device_faults(status):
        yield Verdict("degraded", fault.template.format(names_text(devices)), fault.advice)
    if short := [one for one in present(status) if one.lacks_kv_memory]:
        summary = f"Memory is so short on {names_text(short)} that only short prompts fit."
        yield Verdict("degraded", summary, "End other programs there, or choose a smaller model.")
    if missing := missing_members(status, now, "degraded"):
        yield missing
    yield from bad_paths(status)
    for link in status.bus.links:
        if link.external and not link.up and link.trouble:
            summary = f"The MQTT broker {link.host}:{link.port} cannot be used."
            yield Verdict("degraded", summary, as_sentence(link.trouble))
    if full := [one for one in present(status) if one.disk_full]:
        yield full_disk(status, full)
    yield from unstored_fallbacks(status)
    if error := status.engine.load_trouble:
        yield load_failure(status, "degraded", error)
    if failing := [one for one in present(status) if one.failing]:
        summary = f"Some weights cannot be loaded on {names_text(failing)}."
        yield Verdict("degraded", summary, "If this lasts, run `coeld doctor` there.")
    if at_risk := status.node.table_at_risk:
        summary = (
            f"The disks are too small for a second copy of {status.model_name}'s embedding table."
        )
        yield Verdict("degraded", summary, as_sentence(at_risk))
    if status.node.routes.requantized:
        summary = (
            f"Memory is short, so parts of {status.model_name} run in 4 bits: answers are worse."
        )
        yield Verdict("degraded", summary, _more_memory(status), "coeld invite")
    if status.node.routes.offload_slowdown >= OFFLOAD_SLOWDOWN_MIN:
        yield _slow_offloading(status)
    avoided = {*status.engine.avoided, *(row.node for row in status.health)}
    if slow := [one for one in present(status) if one.node in avoided]:
        summary = f"Requests avoid {names_text(slow)} for now, after slow or failed replies."
        yield Verdict("degraded", summary, "If this lasts, check the load and the network there.")


def _slow_offloading(status: DaemonStatus) -> Verdict:
    summary = (
        f"Memory is short, so parts of {status.model_name} are read from disk: answers are slow."
    )
    advice = ["A faster disk would help."]
    is_forbidden = any(one.requantize_off for one in present(status))
    if is_forbidden and (model := status.node.model) and model.requantized_lot_bytes:
        advice.append(
            "For faster but worse answers, install the model with `--bits 4`, or allow "
            "requantizing with `narrow = true` under [memory] on every device."
        )
    return Verdict("degraded", summary, " ".join([*advice, _more_memory(status)]), "coeld invite")


def _own_failure(status: DaemonStatus) -> Verdict | None:
    """Return a cause on this device that no other device can mend."""
    if error := status.agent.store_trouble:
        return Verdict("unavailable", "The model store cannot be read.", as_sentence(error))
    for damage in status.storage.damaged:
        if damage.model == status.model_name and damage.path.endswith(".json"):
            return damaged_file("unavailable", damage)
    if status.engine.failed and not status.weights.download:
        summary = f"{status.model_name} cannot be opened."
        error = status.engine.trouble
        if DAMAGED in error:
            return Verdict("unavailable", summary, *repair_advice(status, error))
        return Verdict("unavailable", summary, as_sentence(error))
    return None


def _obstacle(status: DaemonStatus) -> Verdict | None:
    """Return what prevents answers until somebody acts; None if waiting is enough."""
    model = status.model_name
    if status.weights.download or any(one.device for one in status.installs):
        return None
    if not status.agent.store_listed or _opening_elsewhere(status):
        return None
    if missing_bytes := status.node.routes.missing_bytes:
        who = "The devices have" if present(status)[1:] else "This device has"
        return needs_older_member(status) or Verdict(
            "unavailable",
            f"{who} too little memory for {model}.",
            f"{max(1, round(missing_bytes / 1e6)):,} MB are missing. {_more_memory(status)}",
            "coeld invite",
        )
    if lost := status.node.lost_weights:
        return Verdict("unavailable", f"Some weights of {model} are lost.", as_sentence(lost))
    if error := status.engine.load_trouble or status.weights.error:
        return load_failure(status, "unavailable", error)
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
        add_command(status, name),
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


def _opening_elsewhere(status: DaemonStatus) -> list[MemberStatus]:
    """Return the other devices that will offer their memory once they have opened the model."""
    others = (one for one in present(status) if one.node != status.node.me)
    if not status.node.routes.missing_bytes:
        return []
    return [
        one
        for one in others
        if one.opening and one.versions and one.versions.model == status.model_name
    ]


def _starting(status: DaemonStatus, now: float) -> Verdict:
    model, routes = status.model_name, status.node.routes
    if download := status.weights.download:
        summary = f"This device is fetching its part of {model}."
        done = download.done_bytes / max(1, download.total_bytes)
        return Verdict("starting", summary, progress=done, remaining_s=download.remaining_s)
    install = next((one for one in status.installs if one.device), None)
    if install and not status.node.model:
        summary = f"{install.name} is being installed on {install.device}."
        return Verdict("starting", summary, progress=install.progress)
    if opening := _opening_elsewhere(status):
        return Verdict("starting", f"{model} is being fetched or opened on {names_text(opening)}.")
    if not status.agent.store_listed and not status.node.model:
        return Verdict("starting", "This device is reading its model store.")
    if status.engine.restarts and status.engine.trouble:
        return Verdict("starting", as_sentence(status.engine.trouble))
    progress = routes.covered / routes.total if routes.epoch else None
    if (missing := away(status)) and status.agent.uptime_s >= SEARCH_S:
        summary = f"{absence_text(missing, now)}, and the rest of the swarm is taking over."
        return Verdict("starting", summary, progress=progress)
    return Verdict("starting", f"{model} is being loaded.", progress=progress)
