"""Renders `coeld gossip`: a line for each thing that a device says, if it is news."""

import time
from collections.abc import Iterator
from typing import Final

from coeld.diagnosis.devices import unique_name
from coeld.ids import NodeId
from coeld.ui.render.columns import GAP, padded, shortened, wrapped
from coeld.ui.render.pace import pace_text
from coeld.ui.render.readings import readings_text
from coeld.ui.render.swarm_summary import rounded_rtt, workload_text
from coeld.ui.render.word_wrap import width
from coeld.wire.status_gossip import (
    AnyGossipLine,
    GossipedModel,
    GossipedRecord,
    HeartbeatLine,
    KnownLine,
    RecordsLine,
    SyncLine,
)
from coeld.wire.status_node import MemberState

TOPIC_COLUMNS: Final = len("processor")
LOADED_STEP: Final = 25
"""Progress in loading is shown in steps of so many percent."""
CLAIMS: Final[dict[MemberState, str]] = {
    "alive": "{} is back",
    "suspect": "{} is silent",
    "dead": "{} is dead",
    "left": "{} has left",
}
PRIORITIES: Final = {
    "postponed": "postponed: its devices keep going offline",
    "idle": "used earlier",
    "fallback": "an alias's fallback",
    "alias": "an alias's best target",
    "implied": "its default",
    "default": "its default",
    "warm": "used lately",
    "busy": "in use",
    "queued": "requests are waiting",
}

Topic = tuple[str, str]
"""This is the word that begins a line, and what tells it from other lines with that word."""


class GossipView:
    """Remembers what each device has said. With `everything`, each message gets a line."""

    def __init__(self, everything: bool = False) -> None:
        self._everything = everything
        self._records: dict[NodeId, GossipedRecord] = {}
        self._names: dict[NodeId, str] = {}
        self._said: dict[NodeId, dict[Topic, str]] = {}
        self._states: dict[NodeId, MemberState] = {}

    def lines(self, line: AnyGossipLine) -> list[str]:
        """Return what is to be printed for a line of `GET /gossip`."""
        clock = time.strftime("%H:%M:%S", time.localtime(line.time))
        news = [*self._news(line)]
        columns = max(map(width, self._names.values()), default=0) if news else 0
        found = []
        if isinstance(line, KnownLine) and line.missed:
            missed = f"{line.missed:,} messages were not read in time. They have changed this:"
            found += wrapped(missed, clock + GAP)
        for node, topic, text in news:
            cells = clock, padded(self._name(node), columns), padded(topic, TOPIC_COLUMNS), ""
            found += wrapped(text, GAP.join(cells))
        return found

    def _news(self, line: AnyGossipLine) -> Iterator[tuple[NodeId, str, str]]:
        """Yield who has said what about which topic."""
        match line:
            case KnownLine():
                yield from self._changes(sorted(line.records, key=lambda record: record.name))
            case RecordsLine():
                changes = [*self._changes(line.records)]
                if self._everything:
                    versions = (f"{self._name(r.node)} version {r.seq}" for r in line.records)
                    yield line.sender, "record", ", ".join(versions)
                yield from changes
            case HeartbeatLine():
                if self._everything:
                    yield line.sender, "heartbeat", f"number {line.count}"
                states: dict[NodeId, MemberState] = {line.sender: "alive", **line.news}
                for node, state in states.items():
                    if state != self._states.get(node, "alive"):
                        self._states[node] = state
                        yield line.sender, "member", CLAIMS[state].format(self._name(node))
            case SyncLine() if self._everything:
                wanted = ", ".join(map(self._name, line.wanted))
                yield line.sender, "sync", f"asks for {wanted}" if wanted else "compares its view"

    def _changes(self, records: list[GossipedRecord]) -> Iterator[tuple[NodeId, str, str]]:
        """A record may arrive several times, and after a newer one."""
        records = [record for record in records if not self._is_outdated(record)]
        names = {node: record.name for node, record in self._records.items()}
        self._records |= {record.node: record for record in records}
        if any(record.name != names.get(record.node) for record in records):
            known = [*self._records.values()]
            self._names = {each.node: shortened(unique_name(each, known)) for each in known}
        for record in records:
            before, now = self._said.get(record.node, {}), dict(self._topics(record))
            self._said[record.node] = now
            for topic, text in now.items():
                if text != before.get(topic):
                    yield record.node, topic[0], text
            for word, model in sorted(before.keys() - now.keys()):
                if word == "models" and model:
                    yield record.node, word, f"has closed {model}"

    def _is_outdated(self, record: GossipedRecord) -> bool:
        known = self._records.get(record.node, record)
        return (record.incarnation, record.seq) < (known.incarnation, known.seq)

    def _topics(self, record: GossipedRecord) -> Iterator[tuple[Topic, str]]:
        yield ("processor", ""), _processor(record)
        yield ("memory", ""), _memory(record)
        yield ("GPU", ""), _gpu(record)
        if readings := readings_text(record.readings):
            yield ("readings", ""), readings
        yield from ((("links", text), text) for text in self._links(record))
        is_open = {model.name for model in record.models}
        if closed := ", ".join(name for name in record.installed if name not in is_open):
            yield ("models", ""), f"not open: {closed}"
        elif not is_open:
            yield ("models", ""), "none"
        for model in record.models:
            yield ("models", model.name), f"{model.name}: {_loading(model)}"
        yield ("demand", ""), _demand(record)
        for model in record.models:
            if usage := _usage(model):
                yield ("demand", model.name), f"{model.name}: {usage}"
            if bid := model.bid:
                price = f"{bid.price_ns / 1e6:.1f} ms per token"
                yield ("bid", model.name), f"{model.name}, round {bid.round}: {price}"

    def _links(self, record: GossipedRecord) -> Iterator[str]:
        """Links are rounded, so many are equal. Those like gigabit Ethernet are not gossiped."""
        if not record.links:
            yield "all like gigabit Ethernet" if record.probed else "none measured"
        peers: dict[str, list[str]] = {}
        for link in record.links:
            speeds = f"RTT {rounded_rtt(link.rtt_us)}, {_speed(link.mb_per_s)}"
            peers.setdefault(speeds, []).append(self._name(link.node))
        yield from (f"{speeds} to {', '.join(sorted(names))}" for speeds, names in peers.items())

    def _name(self, node: NodeId) -> str:
        return self._names.get(node, node[:8])


def _processor(record: GossipedRecord) -> str:
    parts = [
        f"reads weights at {_speed(record.kernel_mb_per_s)}"
        if record.kernel_mb_per_s
        else "not measured",
        f"load {record.cpu_load_percent} %",
        pace_text(record),
        f"{record.celsius} °C" if record.celsius else "",
        "paused" if record.sparing else "",
    ]
    return ", ".join(filter(None, parts))


def _memory(record: GossipedRecord) -> str:
    disk = f"disk {record.disk_free_bytes / 1e9:,.0f} GB free"
    if record.disk_mb_per_s:
        disk += f", reads {_speed(record.disk_mb_per_s)}"
    return f"offers {record.memory_budget_bytes / 1e6:,.0f} MB; {disk}"


def _gpu(record: GossipedRecord) -> str:
    if not (record.gpu_name or record.gpu_mb_per_s):
        return "none"
    memory = f"{record.gpu_memory_bytes / 1e6:,.0f} MB" if record.gpu_memory_bytes else ""
    use = f"reads weights at {_speed(speed)}" if (speed := record.gpu_mb_per_s) else "not in use"
    return ", ".join(filter(None, (record.gpu_name, memory or "shared memory", use)))


def _loading(model: GossipedModel) -> str:
    if model.opening:
        return "opening"
    if model.failing:
        return "cannot load its share"
    if model.loaded_percent is None:
        return "open, without a share"
    if model.loaded_percent == 100:
        return "share loaded"
    return f"loading, {model.loaded_percent // LOADED_STEP * LOADED_STEP} % done"


def _demand(record: GossipedRecord) -> str:
    reasons = {name: PRIORITIES.get(why, why) for name, why in record.wants.items()}
    reasons |= {name: "in use" for name in record.in_use if name not in reasons}
    wanted = ", ".join(f"{name} ({why})" for name, why in reasons.items())
    return f"wants {wanted or 'no model'}"


def _usage(model: GossipedModel) -> str:
    parts = []
    if model.requests_per_hour:
        parts.append(f"{model.requests_per_hour:,} requests per hour")
    if model.workload:
        parts.append(workload_text(model.workload))
    return "; ".join(parts)


def _speed(mb_per_s: int) -> str:
    return f"{mb_per_s / 1000:.1f} GB/s" if mb_per_s >= 1000 else f"{mb_per_s} MB/s"
