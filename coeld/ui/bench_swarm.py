"""`coeld bench --swarm` measures the swarm and this device alone, beside the predictions.

The report is meant to be published: it has no device names, ids, addresses, paths or keys.
"""

import json
from argparse import Namespace
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median
from typing import Any, Final

from msgspec import to_builtins

from coeld.diagnosis.system_facts import system_facts
from coeld.engine.serving.bench import calibrate, measure, prompts
from coeld.errors import NoModel
from coeld.host.daemon_client import get_status, post_json
from coeld.host.memory import default_budget_bytes, read_memory
from coeld.planning.fleet import Machine, swarm_machines
from coeld.planning.forecast import Workload, forecast
from coeld.settings.config import load
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.ui.arguments import threads_of
from coeld.ui.client import socket_of
from coeld.ui.render.overview import drafts_text
from coeld.wire.workload import draft_outcome

Json = dict[str, Any]
SPEEDS: Final = "prefill_tokens_per_s", "decode_tokens_per_s"
DEVICE: Final = "asks", "budget_bytes", "kernel_mb_per_s", "row_mb_per_s", "disk_mb_per_s"
LINK: Final = "rtt_us", "rtt_p99_us", "mb_per_s"
PARTS: Final = {"compute": "trunk_s", "waiting": "wait_s", "network": "wire_s"}


def run(args: Namespace) -> None:
    swarm_speeds = _measure_swarm(args)
    status = get_status(socket_of(args), model=args.model or "")
    node = status.node
    if node.model is None:
        raise NoModel("The model was closed during the benchmark: run it again.")
    store = Store(args.store or Path(status.agent.store_dir))
    manifest = store.version(node.model.name, node.model.hash)
    machines = [replace(each, asks=each.node == node.me) for each in swarm_machines(status)]
    usage = Workload(args.prompt_tokens, spans=status.agent.spans)
    # The prediction for this device alone assumes that the whole model fits.
    alone = [replace(m, budget_bytes=2 * manifest.weights_bytes) for m in machines if m.asks]
    celsius = {member.node: member.celsius or None for member in node.members}
    report = {
        "prompt_tokens": args.prompt_tokens,
        "gen_tokens": args.gen_tokens,
        "repeats": args.repeats,
        "coeld": status.versions.coeld,
        **system_facts(),
        "processor": " ".join(calibrate.processor()["cpu"].split()),
        "heat": to_builtins(status.sensors.heat),
        "model": manifest.name,
        "devices": [
            {key: getattr(each, key) for key in DEVICE}
            | {"celsius": celsius.get(each.node or node.me)}
            for each in machines
        ],
        "links": [{key: getattr(each, key) for key in LINK} for each in status.engine.links],
        "ranks_by_stage": [len(stage.devices) for stage in node.routes.stages],
        "alone": _alone(args, store, manifest) | _predicted(manifest, alone, usage),
        "swarm": swarm_speeds | _predicted(manifest, machines, usage),
        "all_reduce_wait": to_builtins(status.engine.stats and status.engine.stats.all_reduce_wait),
    }
    print(json.dumps(report) if args.json else _markdown(report))


def _measure_swarm(args: Namespace) -> dict[str, float]:
    """Returns the medians of the repeated requests, after one that warms the swarm up."""
    _answer(args, 0)
    answers = [_answer(args, number) for number in range(1, args.repeats + 1)]
    return {key: round(median(answer[key] for answer in answers), 2) for key in answers[0]}


def _answer(args: Namespace, number: int) -> dict[str, float]:
    """Sends one request, and returns its speeds and where a decoded token's time went."""

    def post(path: str, **body: Any) -> Any:
        return post_json(socket_of(args), path, body | {"model": args.model})

    size = args.prompt_tokens
    prompt = prompts.real_prompt(lambda t: post("/tokenize", content=t)["tokens"], number, size)
    body = {"max_tokens": args.gen_tokens + 1, "ignore_eos": True, "cache_prompt": False}
    usage = post("/v1/completions", prompt=prompt, seed=number, **body)["usage"]["x_coeld"]
    figures = {
        "prefill_tokens_per_s": size / usage["prefill_s"],
        "decode_tokens_per_s": args.gen_tokens / usage["decode_s"],
    }
    acceptance, gain = draft_outcome(usage["decode_split"], usage["decode_s"])
    figures |= {"draft_acceptance": acceptance, "draft_gain": gain}
    for name, seconds in split_s(usage, "decode").items():
        figures[f"{name}_ms"] = 1000 * seconds / args.gen_tokens
    return figures


def split_s(usage: Json, phase: str) -> dict[str, float]:
    """Splits the time of a request's "prefill" or "decode" into its parts, from its `x_coeld`."""
    parts_s = {name: usage[f"{phase}_split"][key] for name, key in PARTS.items()}
    return parts_s | {"overhead": usage[f"{phase}_s"] - sum(parts_s.values())}


def _alone(args: Namespace, store: Store, manifest: Manifest) -> Json:
    """Measures this device alone, in this process, beside the idle daemon."""
    if manifest.weights_bytes > default_budget_bytes(read_memory().available_bytes):
        return {"not_measured": "the model does not fit its free memory"}
    if not all(map(store.has, manifest.blobs())):
        return {"not_measured": "its store has only a part of the model"}
    engine = load(args.config).engine
    threads = args.threads or engine.threads or threads_of(args)
    sizes = args.prompt_tokens, args.gen_tokens, threads, args.repeats
    speed = asdict(measure.bench(store, manifest.name, *sizes, kv_bits=engine.kv_cache_bits))
    return {key: speed[key] for key in (*SPEEDS, "threads")}


def _predicted(manifest: Manifest, machines: list[Machine], usage: Workload) -> Json:
    plan = forecast(manifest.demand(), machines, usage)
    prefill = 1e6 * usage.prompt_tokens / plan.prefill_us if plan.runs else 0
    return {"predicted_prefill": round(prefill, 1), "predicted_decode": round(plan.tokens_per_s, 1)}


def _markdown(report: Json) -> str:
    alone, swarm = report["alone"], report["swarm"]
    alone_label = "this device alone"
    if "not_measured" in alone:
        alone_label += f" (not measured: {alone['not_measured']})"
    lines = [
        f"{report['model']}, {report['prompt_tokens']} prompt tokens and {report['gen_tokens']} "
        f"answer tokens, median of {report['repeats']} runs:",
        "",
        "| | prefill tok/s | predicted | decode tok/s | predicted |",
        "|---|---|---|---|---|",
        _table_row(alone_label, alone),
        _table_row(f"swarm of {len(report['devices'])}", swarm),
        "",
        f"Time per decoded token in the swarm, in ms: compute {swarm['compute_ms']}, "
        f"waiting for peers {swarm['waiting_ms']}, network {swarm['network_ms']}, "
        f"overhead {swarm['overhead_ms']}.",
        *_drafts(swarm),
        *describe_wait(report["all_reduce_wait"]),
        "",
        "```json",
        json.dumps(report),
        "```",
    ]
    return "\n".join(lines)


def _drafts(swarm: Json) -> list[str]:
    if not swarm["draft_gain"]:
        return []
    outcome = drafts_text(swarm["draft_acceptance"], swarm["draft_gain"])
    return [f"In the swarm, {outcome}. The other decode speeds are without drafts."]


def describe_wait(wait: Json | None) -> list[str]:
    """Returns the lines on how this device waits for all-reduces: none if it is in no group."""
    if wait is None:
        return []
    if wait["has_cpu_quota"]:
        return ["During an all-reduce this device sleeps, because it has a CPU quota."]
    choice = "spins" if wait["spins"] else "sleeps"
    if wait["preload_bytes"]:
        choice += f" and loads up to {wait['preload_bytes'] >> 20} MiB of the next weights"
    return [
        f"During an all-reduce this device {choice}.",
        f"Decode speed relative to sleeping, median of {wait['rounds']} rounds: spinning × "
        f"{wait['spin_speedup']:.2f}, spinning and loading × {wait['preload_speedup']:.2f}.",
    ]


def _table_row(label: str, figures: Json) -> str:
    prefill = figures.get("prefill_tokens_per_s", "-")
    decode = figures.get("decode_tokens_per_s", "-")
    return (
        f"| {label} | {prefill} | {figures['predicted_prefill']} "
        f"| {decode} | {figures['predicted_decode']} |"
    )
