"""Renders the result of `coeld plan`, as tables for people and as JSON for programs."""

from dataclasses import asdict
from typing import Any

from msgspec import to_builtins
from rich.console import Console
from rich.table import Table

from coeld.planning.fleet import profiles
from coeld.planning.forecast import ACCEPTANCES, LONG_PROMPT_TOKENS, Forecast, changes, limit
from coeld.planning.memory import DeviceMemory, cached_tokens, copied_tokens
from coeld.planning.quants import NAMES
from coeld.planning.shape import ShapeFile
from coeld.planning.toml_file import shipped
from coeld.sizing.facts import ENGINE_BYTES, WORKER_BYTES, ModelDemand
from coeld.sizing.lot_sets import lot_runs
from coeld.ui.commands.status import layers_owned, table_of
from coeld.ui.render.plan_summary import Changes, Smaller, summary_lines
from coeld.ui.render.swarm_summary import workload_text
from coeld.units import duration_text, size_text


def as_json(
    plan: Forecast, shape: ShapeFile | None, bits: int | None, quant: str | None
) -> dict[str, Any]:
    demand, holds = plan.demand, [lots.bit_count() for lots in plan.owned]
    takeovers_s, disks_bytes = plan.takeovers_s, plan.disks_bytes
    return {
        "model": demand.name,
        "bits": bits,
        "quant": quant,
        "slices": demand.slices,
        "stripes": demand.stripes,
        "fits": plan.fits,
        "missing_bytes": plan.missing_bytes,
        "offloading": bool(plan.resident),
        "weights_bytes": _weights_bytes(plan),
        "disk_bytes": plan.installed_bytes,
        "ngram_table_bytes": demand.table.disk_bytes if demand.table else 0,
        "devices": [
            {
                "name": machine.name,
                "budget_bytes": machine.budget_bytes,
                "trunk_bytes": demand.trunk_bytes,
                "lots": holds[index],
                "lots_bytes": _lots_bytes(plan, index),
                "speed_measured": machine.measured,
                "replicas": plan.held[index].bit_count() - holds[index],
                "disk_bytes_min": disks_bytes[index],
                "kv_spilled_bytes_max": plan.memories[index].spilled(plan.request_tokens),
                "disk_mb_per_s": machine.disk_mb_per_s,
                "resident_percent": plan.resident[index] / 10 if plan.resident else 100.0,
                "takeover_s": takeovers_s[index],
                "memory_known": machine.memory_known,
                **_memory_fields(plan.memories[index], plan.usage.context_tokens),
            }
            for index, machine in enumerate(plan.machines)
        ],
        "context_tokens": plan.usage.context_tokens,
        "kv_cache_bits": plan.demand.kv_bits,
        "kv_cache_tokens": cached_tokens(plan.memories),
        "kv_cache_tokens_with_saved_inputs": copied_tokens(plan.memories),  # a published key
        "protected_tokens": plan.protected_tokens,
        "losses": [loss._asdict() | {"pause_s": round(loss.pause_s, 3)} for loss in plan.losses],
        "request_tokens": plan.request_tokens,
        "whole_layers": plan.whole,
        "narrow_experts": len(plan.requantized) * demand.routed,
        "asked": plan.machines[plan.asker].name,
        "tokens_per_s": round(plan.tokens_per_s, 3),
        "best_tokens_per_s": round(plan.best_tokens_per_s, 3),
        "drafted_tokens_per_s": _drafted_speeds(plan),
        "workload": plan.usage.summary._asdict(),
        "user_tokens_per_s": round(plan.user_tokens_per_s, 3),
        "answering_alone": plan.replica_names,
        "token_us": plan.token_us,
        "in_step": [*dict.fromkeys(n for s in plan.route if s[1:] for n in plan.names(s))],
        "legs": [[plan.names(stage)[0], stage[0].first, stage[0].stop] for stage in plan.route],
        "time_to_first_token_us": plan.first_token_us,
        "long_prompt_tokens": LONG_PROMPT_TOKENS,
        "long_prompt_us": plan.long_prompt_us,
        "parts": [asdict(part) for part in plan.parts],
        "limit": limit(plan),
        "changes": [
            {"what": what, "fits": other.fits, "tokens_per_s": round(other.tokens_per_s, 3)}
            for what, other in changes(plan)
        ],
        "published": to_builtins(shape.published) if shape else [],
    }


def _drafted_speeds(plan: Forecast) -> dict[str, float] | None:
    if not plan.demand.draft_head_bytes:
        return None
    return {str(each): round(plan.drafted_tokens_per_s(each), 3) for each in ACCEPTANCES}


def _memory_fields(memory: DeviceMemory, tokens: int) -> dict[str, int]:
    return {
        "available_bytes": memory.available,
        "held_weights_bytes": memory.held_weights(tokens),
        "buffer_bytes": memory.buffers + memory.tokenizer,
        "kv_cache_bytes": memory.cache.bytes(tokens),
        "kv_copy_bytes": memory.copies(tokens),
    }


def show(
    plan: Forecast,
    shape: ShapeFile | None,
    bits: int | None,
    quant: str | None,
    devices_needed: int | None,
    smaller: Smaller | None,
    tables: bool,
) -> None:
    """Prints the answer in a few lines, and then the `tables` that explain it."""
    console, tried = Console(highlight=False, markup=False, emoji=False), changes(plan)
    width = f", experts in {bits} bits" if bits else ""
    width = f", {quant}" if quant else width
    count = len(plan.machines)
    devices = f"{count} devices" if count > 1 else "1 device"
    console.print(f"{plan.demand.name}{width}: {size_text(_weights_bytes(plan))} on {devices}")
    for line in summary_lines(plan, tried, devices_needed, smaller):
        console.print(line, soft_wrap=True)
    console.print()
    if not tables:
        console.print(
            "These are estimates. --verbose explains them, and shows memory and failures."
        )
        return
    console.print("These are estimates, not measurements.")
    console.print(_structure(plan.demand))
    console.print(_devices(plan))
    if plan.layout:
        _show_memory(console, plan)
    if plan.runs:
        _show_speed(console, plan)
        if count > 1:
            console.print(_losses(plan))
            _show_protection(console, plan)
    elif plan.layout:
        console.print(
            "A lower memory.budget_mb (here --budget-mb) means fewer standby weights, and leaves "
            "more memory for buffers and the KV cache."
        )
    console.print(_changes(plan, tried))
    if shape and shape.published:
        table = table_of("published figures of the same model", "what", "tok/s", "source")
        for item in shape.published:
            table.add_row(item.what, f"{item.tokens_per_s:.2f}", item.source)
        if plan.token_us:
            table.add_row("this plan, predicted", f"{plan.tokens_per_s:.2f}", "")
        console.print(table)
    if not all(machine.measured for machine in plan.machines):
        console.print("* an estimated speed, see the profile's source")


def _structure(demand: ModelDemand) -> str:
    if demand.used == demand.experts:
        return f"The model has {demand.layers} dense layers."
    slices = demand.stripes if demand.stripes > 1 else demand.slices
    cut = f" Devices can divide an expert into {slices} slices." * (slices > 1)
    return (
        f"The model has {demand.layers} layers of {demand.routed} experts, of which a token uses "
        f"{demand.used // demand.slices}.{cut}"
    )


def _show_memory(console: Console, plan: Forecast) -> None:
    tokens, headings = plan.usage.context_tokens, ("buffers", "KV cache", "KV copies", "free")
    title = f"memory in MB with {tokens:,} tokens of context"
    table = table_of(title, "device", "available", "weights", *headings)
    for machine, memory in zip(plan.machines, plan.memories, strict=True):
        available, *used = _memory_fields(memory, tokens).values()
        sizes = (f"{size / 1e6:,.0f}" for size in (available, *used, available - sum(used)))
        table.add_row(machine.name, *sizes)
    console.print(table)
    if not all(machine.memory_known for machine in plan.machines):
        console.print("Available memory is estimated: the budget and the default reserve.")
    if plan.resident:
        console.print("A longer context moves more experts from memory to disk.")
    most = cached_tokens(plan.memories)
    precision = ", in 8 bits" if plan.demand.kv_bits == 8 else ""
    peak_mb = plan.memories[plan.asker].tokenizer / 1e6
    console.print(
        f"Buffers include {ENGINE_BYTES / 1e6:.0f} MB for the engine, {WORKER_BYTES / 1e6:.0f} MB "
        f"for its worker process, and {peak_mb:.0f} MB for the tokenizer on the device that gets "
        "the request.\n"
        f"The KV cache holds {most:,} tokens of all requests together{precision}. By default "
        f"one request may have {plan.request_tokens:,} (engine.context_tokens)."
    )


def _show_speed(console: Console, plan: Forecast) -> None:
    if plan.requantized:
        console.print("The setting memory.narrow decides whether experts may lose bits to fit.")
    console.print(f"The layout is tuned for {workload_text(plan.usage.summary)}.")
    if plan.replica_names:
        console.print(f"These devices answer alone: {', '.join(plan.replica_names)}.")
    console.print(f"The speed is predicted for requests to {plan.machines[plan.asker].name}.")
    noun = "stages" if len(plan.route) > 1 else "stage"
    way = f"{len(plan.route)} pipeline {noun}: " + ", ".join(
        f"{' + '.join(plan.names(stage))} (layers {stage[0].first} to {stage[0].stop - 1})"
        for stage in plan.route
    )
    if len(plan.route) == 1 and len(plan.route[0]) > 1:
        way = f"Tensor parallel over {len(plan.route[0])} devices"
    console.print(f"{way}. Limited by {limit(plan)}.")
    table = table_of("time per token", "part", "ms", "how")
    sources = [*dict.fromkeys(part.source for part in plan.parts)]
    for part in plan.parts:
        how = f"{part.arithmetic} ({sources.index(part.source) + 1})"
        table.add_row(part.what, f"{part.us / 1000:.1f}", how)
    table.add_row("total", f"{plan.token_us / 1000:.1f}", f"{plan.tokens_per_s:.1f} tok/s")
    console.print(table)
    for number, source in enumerate(sources, 1):
        console.print(f"({number}) {source}")


def _losses(plan: Forecast) -> Table:
    headings = "device", "standby weights", "disk speed", "load time"
    table = table_of("when another device is lost", *headings)
    for index, (machine, seconds) in enumerate(zip(plan.machines, plan.takeovers_s, strict=True)):
        copied_bytes = plan.demand.bytes_of(plan.held[index] & ~plan.owned[index])
        disk = f"{machine.disk_mb_per_s} MB/s{'' if machine.disk_measured else ', estimated'}"
        table.add_row(
            machine.name,
            size_text(copied_bytes),
            disk if machine.disk_mb_per_s else "not known",
            _takeover_text(seconds),
        )
    return table


def _show_protection(console: Console, plan: Forecast) -> None:
    in_memory = min(plan.protected_tokens, copied_tokens(plan.memories))
    console.print(
        f"Copies of the KV cache protect {plan.protected_tokens:,} tokens of all requests, and "
        f"stay in memory up to {in_memory:,} tokens."
    )
    if not (losses := plan.losses):
        return
    headings = "context", "load weights", "load KV", "recompute", "pause", "tok/s after"
    table = table_of("what the loss of a device costs", *headings)
    for loss in losses:
        speed = loss.survivors_tokens_per_s
        table.add_row(
            f"{loss.context_tokens:,}",
            *("?" if s is None else f"{s:.1f} s" for s in (loss.weights_s, loss.copies_s)),
            f"{loss.recomputed_tokens:,} tokens in {duration_text(loss.recompute_s)}",
            duration_text(loss.pause_s) if speed else "no room",
            f"{speed:.1f} of {loss.tokens_per_s:.1f}",
        )
    console.print(table)
    console.print(
        "The context is in tokens. Weights and KV copies are loaded from disk. The pause includes "
        "the timeout that detects the failure (engine.call_deadline_ms)."
    )


def _takeover_text(seconds: float | None) -> str:
    if seconds is None:
        return "?"
    return f"{seconds:.1f} s" if seconds else "none"


def _weights_bytes(plan: Forecast) -> int:
    demand = plan.demand
    return demand.trunk_bytes + demand.layers * demand.experts * demand.lot_bytes


def _lots_bytes(plan: Forecast, index: int) -> int:
    """Returns the size of the lots that a device would own."""
    requantized = plan.layout.requantized_lots if plan.layout else 0
    return plan.demand.bytes_of(plan.owned[index], requantized)


def _devices(plan: Forecast) -> Table:
    table = table_of("devices", "device", "budget", "share", "layers", "memory speed", "link")
    for index, machine in enumerate(plan.machines):
        runs = lot_runs(plan.owned[index], plan.demand.experts)
        what = f"parts of {len({layer for layer, *_ in runs})} layers"
        if {count for *_, count in runs} == {plan.demand.experts}:
            what = "layers " + layers_owned(runs, plan.demand.experts)
        is_replica = machine.name in plan.replica_names
        size = _weights_bytes(plan) if is_replica else _lots_bytes(plan, index)
        table.add_row(
            machine.name,
            size_text(machine.budget_bytes),
            size_text(size),
            what if runs else "all, as a replica" if is_replica else "nothing",
            f"{machine.kernel_mb_per_s / 1000:.1f} GB/s{'' if machine.measured else ' *'}",
            machine.link_kind,
        )
    return table


def _changes(plan: Forecast, tried: Changes) -> Table:
    speed = "tok/s for each user" if plan.usage.summary.users > 1 else "tok/s"
    table = table_of("what would change", "with", speed, "")
    for what, other in tried:
        if not other.runs:
            table.add_row(what, "", f"{size_text(other.missing_bytes)} still missing")
        else:
            now, then = plan.user_tokens_per_s, other.user_tokens_per_s
            gain = round(100 * (then / now - 1)) if plan.runs else 0
            table.add_row(what, f"{then:.1f}", f"{gain:+d} %" if gain else "the same")
    return table


def show_known() -> None:
    """Prints the shapes, file types and profiles that come with coeld."""
    console = Console(highlight=False)
    console.print("shapes: " + ", ".join(shipped("shapes")))
    console.print("types: " + ", ".join(NAMES))
    table = table_of("profiles", "name", "decode", "prefill", "device and source")
    for column in table.columns[:-1]:
        column.no_wrap = True
    for name, profile in profiles().items():
        speed = f"{profile.kernel_mb_per_s / 1000:.1f} GB/s"
        source = profile.source if profile.measured else f"estimated: {profile.source}"
        rows = f"{profile.row_mb_per_s / 1000:.0f} GMAC/s"
        table.add_row(name, speed, rows, f"{profile.title}\n{source}")
    console.print(table)
    console.print("decode: the speed at which the device reads weights.")
    console.print("prefill: its arithmetic speed, in billions of multiply-adds per second.")
