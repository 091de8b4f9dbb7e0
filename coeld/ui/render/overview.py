"""Renders plain `coeld status`: the verdict, the model, the devices and the running requests.

Four devices and one model fit in 24 lines of 80 columns.
"""

import math
from collections.abc import Iterator
from typing import Final

from coeld.diagnosis.absence import since
from coeld.diagnosis.checks import checks, shown_verdict
from coeld.diagnosis.devices import (
    away,
    describe_devices,
    device_names,
    held_bytes,
    present,
    primary_lots,
)
from coeld.ui.render.columns import COLUMNS, GAP, padded, shortened, wrapped
from coeld.ui.render.pace import delivered_text, pace_text
from coeld.ui.render.readings import readings_lines
from coeld.ui.render.swarm_summary import workload_text
from coeld.ui.render.word_wrap import width
from coeld.units import duration_text
from coeld.wire.layout import PARTICIPANTS_MAX
from coeld.wire.status import DaemonStatus, RequestStatus
from coeld.wire.status_node import MemberStatus

REQUESTS_SHOWN: Final = 4
LINKS: Final = {"cable": "cable", "wifi": "Wi-Fi", "tunnel": "virtual"}
SPILL_FAULTS: Final = {
    "full": "The disk of {} has no room for KV cache copies: free some space.",
    "failing": "The disk of {} is read-only or fails: see the log there.",
    "slow": "The disk of {} is too slow to keep up with the KV cache copies.",
}


def overview(status: DaemonStatus, now: float) -> str:
    """Return the whole text, as of Unix time `now`."""
    parts = verdict_lines(status), _models(status), _devices(status, now), _requests(status)
    paragraphs = ("\n".join(lines) for lines in (*parts, _notes(status)))
    return "\n\n".join(filter(None, paragraphs))


def verdict_lines(status: DaemonStatus) -> Iterator[str]:
    """Yield the verdict, with its command on an unbroken line, so that it can be copied."""
    verdict = shown_verdict(status)
    yield from _wrapped(verdict.headline)
    if verdict.progress is not None:
        yield f"  {math.floor(100 * verdict.progress)} % done{_time_left(verdict.remaining_s)}"
    yield from _wrapped(verdict.advice, "  ")
    if verdict.command:
        yield f"    {verdict.command}"


def drafts_text(acceptance: float, gain: float) -> str:
    return (
        f"drafts were right {100 * acceptance:.0f} % of the time, and decode was {gain:.2f} times "
        "as fast as without them"
    )


def _models(status: DaemonStatus) -> Iterator[str]:
    engine, model = status.engine, status.node.model
    if model:
        facts = []
        token = engine.token
        if token and token.measured_us:
            facts.append(f"{1e6 / token.measured_us:.1f} tok/s measured")
        if token and token.predicted_us:
            facts.append(f"{1e6 / token.predicted_us:.1f} tok/s predicted")
        if engine.context_tokens:
            facts.append(f"context {engine.context_tokens:,} tokens")
        if engine.stats and engine.stats.kv_bits:
            facts.append(f"{engine.stats.kv_bits}-bit KV cache")
        yield from _wrapped(": ".join(filter(None, (f"model {model.name}", ", ".join(facts)))))
        if token and token.drafts:
            yield f"  {drafts_text(token.drafts.acceptance, token.drafts.gain)}"
        tuned_for = status.node.routes.tuned_for
        if tuned_for and len(present(status)) > 1 and not away(status):
            yield f"  layout tuned for {workload_text(tuned_for)}"
        yield from _wrapped(_offloading(status), "  ")
        yield from _wrapped(_unprotected(status), "  ")
    loaded = [one.name for one in status.models if one.state == "open"]
    if others := [name for name in loaded if not model or name != model.name]:
        yield from _wrapped(f"{'also ' if model else ''}loaded: {', '.join(others)}")
    for alias in status.fallbacks:
        yield from _wrapped(alias.sentence())


def _offloading(status: DaemonStatus) -> str:
    members, shown = present(status), device_names(status)
    if away(status) and (names := [shown[one.node] for one in members if one.offloading]):
        return (
            "Answers are slow until all devices are back: the weights and the conversations exceed "
            f"the memory of the others, so experts are read from disk on {', '.join(names)}."
        )
    offload = status.engine.offload
    return "This device reads some experts from disk." if offload and offload.lots else ""


def _unprotected(status: DaemonStatus) -> str:
    """Warn if a conversation has outgrown the copies of its KV cache, here or on another member."""
    members, shown = present(status), device_names(status)
    faults = (
        SPILL_FAULTS[one.spill_fault].format(shown[one.node]) for one in members if one.spill_fault
    )
    cause = "KV cache copies are still being sent, or a device keeps none on disk."
    if not status.agent.kv_copies_on_disk:
        cause = "engine.kv_copies_on_disk is off here."
    advice = " ".join(faults) or cause
    found = status.engine.stats.protection if status.engine.stats else None
    if found and found.lacks_copies:
        pause = f", in about {duration_text(found.recompute_s)}" if found.recompute_s else ""
        return (
            f"Only {found.protected_tokens:,} of the latest conversation's {found.tokens:,} tokens "
            f"have a copy. If a device fails, the rest is computed again{pause}. {advice}"
        )
    if names := [shown[one.node] for one in members if one.lacks_kv_copies]:
        return (
            f"A conversation on {', '.join(names)} has outgrown its KV cache copies, so a failure "
            f"would pause it for longer. {advice}"
        )
    return ""


def _devices(status: DaemonStatus, now: float) -> Iterator[str]:
    members, missing = {one.node: one for one in present(status)}, {m.node for m in away(status)}
    devices = [d for d in describe_devices(status) if d.state != "away" or d.node in missing]
    names = {one.node: shortened(one.name) for one in devices}
    states = {one.node: one.state for one in devices if one.is_running}
    running = [members[node] for node in states]
    rows = [("device", "state", "share", "weights", "link, round trip")]
    rows += [(names[one.node], states[one.node], *_figures(one, status)) for one in running]
    widths = [max(map(width, column)) for column in zip(*rows, strict=True)]
    widths[0] = max(widths[0], *map(width, names.values()))
    for row in rows:
        line = GAP.join(map(padded, row, widths, "<<>><")).rstrip()
        # A long adapter name takes the place of the round-trip time.
        yield line if width(line) <= COLUMNS else line.rsplit(", ", 1)[0][:COLUMNS]
    for device in devices:
        if not device.is_running:
            name = padded(names[device.node], widths[0])
            yield f"{name}{GAP}{device.state}{since(device.last_seen, now)}"
    for member in running:
        if text := pace_text(member):
            is_left_out = member.node in status.node.routes.left_out
            effect = " It is left out, because answers are faster without it." * is_left_out
            yield from _wrapped(f"{names[member.node]} is {text}.{effect}")
        if text := delivered_text(names[member.node], member.delivered):
            yield from _wrapped(text)
    for text in readings_lines([(names[one.node], one.readings) for one in running]):
        yield from _wrapped(text)
    if any(one.serving > primary_lots(one, status) for one in running):
        yield "Spare memory holds standby copies, in case a device fails."
    if len({one.name for one in running}) < len(running):
        yield "Some devices have the same name: set device.name in their agent.toml."


def _figures(member: MemberStatus, status: DaemonStatus) -> tuple[str, str, str]:
    """Return the share, memory and link of a running device."""
    lots = primary_lots(member, status)
    share = f"{100 * lots / status.node.routes.total:.0f} %" if lots else "-"
    held_mb = held_bytes(member, status.node.model) / 1e6
    memory = f"{held_mb:,.0f} of {member.memory_budget_bytes / 1e6:,.0f} MB"
    return share, memory, _link(member.node, status)


def _link(node: str, status: DaemonStatus) -> str:
    if node == status.node.me:
        return "this device"
    path = next((one for one in status.network.paths if one.node == node), None)
    if path and not path.address:
        return "no direct link"
    measured = (one.rtt_us for one in status.engine.links if one.node == node)
    rtt_us = next(measured, path.rtt_us if path else None)
    kind = ""
    if path and path.kind:
        kind = "local" if path.adapter == "lo" else f"{LINKS[path.kind]} {path.adapter}"
    rtt = "" if rtt_us is None else f"{rtt_us / 1000:.2f} ms"
    return ", ".join(filter(None, (kind, rtt))) or "-"


def _requests(status: DaemonStatus) -> Iterator[str]:
    requests = sorted(status.requests, key=lambda one: one.state == "waiting")
    if not status.models:
        return
    yield f"requests to this device: {len(requests) or 'none'}"
    has_several_models = len({one.model for one in requests}) > 1
    for request in requests[:REQUESTS_SHOWN]:
        model = f" ({request.model})" if has_several_models else ""
        yield from _wrapped(f"{request_text(request)}{model}", "  ")
    if hidden := requests[REQUESTS_SHOWN:]:
        yield f"  and {len(hidden)} more"


def request_text(request: RequestStatus) -> str:
    """Describe an entry of `requests` in /status."""
    prompt = request.prompt_tokens
    if request.state == "waiting":
        return "waiting for its turn"
    if request.state == "embedding":
        return f"reading {request.texts:,} text{'s' * (request.texts != 1)} to embed or rank"
    if request.state == "decode":
        return f"answering: {request.generated_tokens:,} tokens so far"
    done = f"{request.processed_tokens:,} of {prompt:,} tokens"
    return f"reading the prompt: {done}{_time_left(request.remaining_s)}"


def _notes(status: DaemonStatus) -> Iterator[str]:
    """Yield what needs attention besides the verdict, which covers the swarm and its devices."""
    for note in checks(status):
        is_news = note.advice or note.name in ("paused", "neighbour", "versions", "address")
        if is_news and note.name not in ("swarm", "device"):
            yield from _wrapped(f"{note.name} {note.found}. {note.advice}")
    if (count := len(present(status))) > PARTICIPANTS_MAX:
        yield from _wrapped(
            f"The swarm has {count} devices. At most {PARTICIPANTS_MAX} compute a model, and the "
            "others pass requests on. To use more, run several swarms behind one proxy: see "
            "docs/performance.md."
        )


def _time_left(seconds: float | None) -> str:
    return "" if seconds is None else f", about {duration_text(seconds)} left"


def _wrapped(text: str, indent: str = "") -> list[str]:
    return wrapped(text, indent, GAP) if text else []
