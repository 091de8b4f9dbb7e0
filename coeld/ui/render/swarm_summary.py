"""Summarizes `/status` in words, for `coeld status --verbose`."""

from typing import Final

from coeld.diagnosis.devices import device_names, incompatible
from coeld.wire.ipc.stats import OffloadStats
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import OpenModelStatus, RolloutStatus, RoutesStatus, WorkloadStatus
from coeld.wire.workload import WorkloadSummary

FAST_RTT_US: Final = 500
PROGRESS: Final = {
    "fetching": "is being fetched",
    "ready": "is on disk",
    "failed": "cannot be fetched",
}


def served(model: OpenModelStatus, routes: RoutesStatus) -> str:
    """Returns a line with the model's size, as `coeld model list` counts it, and what is loaded."""
    size = f"{model.layers} layers"
    if not model.dense:
        size += f" of {model.experts // model.slices} experts"
    return f"{model.name}: {size}, {100 * routes.covered // max(1, routes.total)} % loaded"


def workload_text(workload: WorkloadStatus | WorkloadSummary) -> str:
    users = f"{workload.users} users" if workload.users > 1 else "1 user"
    prompts, answers = workload.prompt_tokens, workload.answer_tokens
    return f"{users}, {prompts:,} new prompt tokens and {answers:,} answer tokens"


def rounded_rtt(rtt_us: int) -> str:
    """Marks a gossiped round-trip time as rounded. Those of all fast links count as equal."""
    if rtt_us < FAST_RTT_US:
        return f"<{FAST_RTT_US / 1000:.1f} ms"
    return f"~{rtt_us / 1000:.1f} ms"


def headline(status: DaemonStatus) -> str:
    """Returns the line of `served`, followed by the layout and a line for each problem."""
    node, engine = status.node, status.engine
    if not node.model:
        return f"fetching {fetching}" if (fetching := status.weights.fetching) else ""
    text, routes = served(node.model, node.routes), node.routes
    if routes.summary:
        text += f"\n{routes.summary}"
    if routes.tuned_for:
        text += f"\ntuned for {workload_text(routes.tuned_for)}"
    if routes.workload:
        text += f"\nrecent workload: {workload_text(routes.workload)}"
    if routes.next:
        text += f"\npreparing {routes.next}"
    names = device_names(status)
    for device, why in engine.avoided.items():
        text += f"\nthis device's requests avoid {names.get(device, device)} for now: {why}"
    if fetching := status.weights.fetching:
        text += f"\nfetching {fetching}"
    if routes.requantized:
        text += f"\n{100 * routes.requantized / routes.total:.0f} % of the model runs in 4 bits"
    if (percent := node.pruning.search_percent) is not None:
        text += f"\nmeasuring how far prompts can be pruned: {percent} % done"
    if (offload := engine.offload) and offload.lots:
        text += f"\nthis device reads experts from disk: {offloading(offload)}"
    if routes.missing_bytes and not incompatible(status):
        text += f"\n{routes.missing_bytes:,} bytes of memory are missing in the swarm"
    if engine.load_trouble:
        text += f"\nthis device could not load all its experts: {engine.load_trouble}"
    return "\n".join([text, *node.troubles]) + rollout(status)


def rollout(status: DaemonStatus) -> str:
    """Lists each device's version of the model, as long as they differ."""
    node, names = status.node, device_names(status)
    by_device = {names[m.node]: m.versions for m in node.members}
    same = {
        name: versions
        for name, versions in by_device.items()
        if versions and node.model and versions.model == node.model.name
    }
    if len({n for v in same.values() for n in (v.open, v.next) if n}) < 2:
        return ""
    text = "".join(f"\n  {name}: {_version(versions)}" for name, versions in same.items())
    error = status.weights.next.trouble
    return f"\na new version is being rolled out:{text}" + (f"\n{error}" if error else "")


def _version(versions: RolloutStatus) -> str:
    text = f"version {versions.open}"
    if versions.requests != "serving":
        text += ", finishing its answers" if versions.requests == "draining" else ", answers ended"
    if versions.next and versions.progress:
        text += f"; version {versions.next} {PROGRESS[versions.progress]}"
    return text


def offloading(offload: OffloadStats) -> str:
    """Describes `engine.offload` of `/status`."""
    sizes = offload.in_memory_bytes / 1e6, offload.expert_bytes / 1e6
    in_memory = "{:,.0f} of {:,.0f} MB of experts in memory".format(*sizes)
    if offload.token_read_bytes is None or offload.token_wait_us is None:
        return in_memory
    read_mb, wait_ms = offload.token_read_bytes / 1e6, offload.token_wait_us / 1000
    return (
        f"{in_memory}, hit rate {offload.hit_rate:.0%}, {read_mb:,.1f} MB read and "
        f"{wait_ms:,.1f} ms of disk wait per token"
    )
