"""Renders `/metrics`: the swarm as this device sees it, in Prometheus' text format 0.0.4.

Every device reports on all, so it suffices to scrape one; `device` says whom a figure is about.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import asdict
from prometheus_client import Metric, generate_latest
from prometheus_client.registry import Collector

from coeld.agent.queueing.request_progress import LATENCIES
from coeld.diagnosis.devices import celsius, describe_devices, held_bytes, monitoring_label
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus, NodeStatus

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
Samples = Sequence[tuple[dict[str, str], float | None]] | float | None
"""Samples are values with their labels, or one without. An unknown value is None, and left out."""


class _Figures(Collector):
    """Names end in their unit, and in `_total` if they only grow."""

    def __init__(self, status: DaemonStatus) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        for part in _local_and_swarm, _offload, _devices, _links:
            for name, about, samples in part(self._status):
                kind = "counter" if name.endswith("_total") else "gauge"
                metric = Metric(f"coeld_{name}".removesuffix("_total"), about, kind)
                for labels, value in samples if isinstance(samples, Sequence) else [({}, samples)]:
                    if value is not None:
                        metric.add_sample(f"coeld_{name}", labels, value)
                if metric.samples:
                    yield metric


def exposition(status: DaemonStatus) -> str:
    return generate_latest(_Figures(status)).decode()


def histograms() -> str:
    """Render the latencies of the requests to this device."""
    return generate_latest(LATENCIES).decode()


def _local_and_swarm(status: DaemonStatus) -> Iterator[tuple[str, str, Samples]]:
    engine, sensors, weights = status.engine, status.sensors, status.weights
    stats, table = engine.stats, status.node.routes
    memory = sensors.memory

    version = {"version": status.versions.coeld, "model": engine.model or ""}
    yield "info", "Version and open model.", [(version, 1)]
    yield "experts_wanted", "Experts that the model has.", table.total
    yield "experts_served", "Experts that some device serves.", table.covered
    yield "experts_narrow", "Experts requantized for lack of memory.", table.requantized
    yield "memory_missing_bytes", "Memory the swarm lacks for the model.", table.missing_bytes
    if stats:
        yield "answers_running", "Requests running on this device.", stats.requests
        yield "answers_waiting", "Requests queued on this device.", stats.waiting
    ends = [({"end": end}, count) for end, count in status.api.items() if end != "requests"]
    yield "requests_total", "Requests to this device, by outcome.", ends
    fallbacks = [({"alias": each.shown_name}, each.fallback_answers) for each in status.fallbacks]
    yield "fallbacks_total", "Requests to this device that a fallback answered.", fallbacks
    if stats:
        yield "prompt_tokens_total", "Prompt tokens received.", stats.asked.prompt_tokens
        yield "tokens_total", "Tokens generated for this device.", stats.asked.tokens
        yield "token_seconds", "Decode time per token of a single request.", _s(stats.token_us)
    yield "engine_restarts_total", "Restarts of the engine after a crash.", engine.restarts
    if stats:
        yield "engine_resident_bytes", "Memory of the engine.", stats.rss_bytes
        yield "kv_cache_bytes", "Memory of the KV cache.", stats.kv_bytes + stats.guest_kv_bytes
        yield "kv_cache_limit_bytes", "Memory the KV cache may use.", stats.kv_limit_bytes
        yield "preemptions_total", "Requests paused for lack of memory.", stats.preemptions
        sent = [({"kind": kind}, size) for kind, size in asdict(stats.sent_bytes).items()]
        yield "engine_sent_bytes_total", "Activations and KV copies sent to peers.", sent
    yield "agent_resident_bytes", "Memory of the agent.", status.agent.rss_bytes
    yield "memory_available_bytes", "Memory free on this device.", memory.available_bytes
    pressure = memory.pressure_percent / 100 if memory.pressure_known else None
    yield "memory_pressure_ratio", "Share of time that processes stall on memory.", pressure
    yield "disk_free_bytes", "Free space on the store's disk.", sensors.disk.free_bytes
    yield "weights_fetched_bytes_total", "Weights fetched from peers.", weights.fetched_bytes
    yield "weights_sent_bytes_total", "Weights sent to peers.", weights.sent_bytes


def _offload(status: DaemonStatus) -> Iterator[tuple[str, str, Samples]]:
    if (offload := status.engine.offload) is None:  # no model is open
        return
    for name, about, value in (
        ("experts", "Experts that this device serves from disk.", offload.lots),
        ("hits_total", "Offloaded experts that were in memory.", offload.hits),
        ("misses_total", "Offloaded experts that had to be read.", offload.misses),
        ("read_bytes_total", "Bytes of experts read from disk.", offload.read_bytes),
        ("wait_seconds_total", "Time that forward passes waited for the disk.", offload.wait_s),
        ("hit_ratio", "Recent share of offloaded experts found in memory.", offload.hit_rate),
        ("token_read_bytes", "Bytes read per generated token.", offload.token_read_bytes),
        ("token_wait_seconds", "Disk wait per generated token.", _s(offload.token_wait_us)),
    ):
        yield f"offload_{name}", about, value


def _s(microseconds: int | None) -> float | None:
    return microseconds / 1e6 if microseconds else None


def _bytes(megabytes: int | None) -> int | None:
    return None if megabytes is None else megabytes * 1_000_000


def _devices(status: DaemonStatus) -> Iterator[tuple[str, str, Samples]]:
    node = status.node
    members = [(_named(member, node), member) for member in node.members]
    here = [(name, member) for name, member in members if member.is_present]
    alive = [(name, member.status == "alive") for name, member in members]
    yield "device_alive", "1 if the device answers heartbeats, else 0.", alive
    yield "device_state", "1 for the device's state, as `coeld status` shows it.", _states(status)
    loads = [(name, member.cpu_load_percent / 100) for name, member in here]
    yield "device_load_ratio", "CPU utilization of the device.", loads
    heat = [(name, celsius(member, status) or None) for name, member in here]
    yield "device_temperature_celsius", "Highest temperature among the device's sensors.", heat
    budgets = [(name, member.memory_budget_bytes) for name, member in here]
    yield "device_budget_bytes", "Memory budget of the device.", budgets
    held = [(name, held_bytes(member, node.model)) for name, member in here]
    yield "device_weights_bytes", "Size of the weights in the device's memory.", held
    resident = [(name, _bytes(member.readings.resident_mb)) for name, member in here]
    yield "device_resident_bytes", "Resident memory of the device's coeld processes.", resident
    yield "device_experts", "Experts that the device serves.", [(n, m.serving) for n, m in here]


def _states(status: DaemonStatus) -> Samples:
    """A device that gossip does not know has no other samples, and keeps its displayed name."""
    labels = {member.node: _named(member, status.node) for member in status.node.members}
    return [
        (labels.get(one.node, {"device": one.name}) | {"state": one.state}, 1)
        for one in describe_devices(status)
    ]


def _links(status: DaemonStatus) -> Iterator[tuple[str, str, Samples]]:
    node, engine = status.node, status.engine
    names = {member.node: _named(member, node) for member in node.members}
    links = [(names.get(link.node), link) for link in engine.links]
    known = [(name, link) for name, link in links if name]
    round_trips = [(name, _s(link.rtt_us)) for name, link in known]
    yield "link_round_trip_seconds", "Round-trip time to the device.", round_trips
    speeds = [(name, link.mb_per_s * 1e6 or None) for name, link in known]
    yield "link_bytes_per_second", "Measured bandwidth to the device.", speeds
    peers = [(names[to], peer) for to, peer in engine.peers.items() if to in names]
    yield "link_calls_total", "Calls to the device.", [(n, p.calls) for n, p in peers]
    yield "link_failures_total", "Failed calls to the device.", [(n, p.failures) for n, p in peers]


def _named(member: MemberStatus, node: NodeStatus) -> dict[str, str]:
    return {"device": monitoring_label(member, node.members)}
