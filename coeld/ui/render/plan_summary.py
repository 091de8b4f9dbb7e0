"""Words the first lines of `coeld plan`: does it fit, how fast is it, and what would help."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from coeld.planning.forecast import (
    ACCEPTANCES,
    LONG_PROMPT_TOKENS,
    Forecast,
    enough_each,
    rooms_bytes,
)
from coeld.planning.memory import copied_tokens
from coeld.swarm.summary import NAMED_MAX
from coeld.units import duration_text, size_text
from coeld.wire.layout import PARTICIPANTS_MAX

GAIN_MIN: Final = 1.05
"""A change that is predicted to bring less is not recommended."""
FEWER_BITS: Final = "fewer bits cost quality"

Changes = Sequence[tuple[str, Forecast]]
Smaller = Mapping[str, Any]
"""Describes a file that fits (`coeld.planning.fit.smaller_file`)."""


def summary_lines(
    plan: Forecast, changes: Changes, devices_needed: int | None, smaller: Smaller | None = None
) -> list[str]:
    """Return a few short lines. `devices_needed` counts devices like the largest."""
    lines = [_fit(plan), *_disk(plan), _speed(plan), *_drafts(plan), *_users(plan), *_unused(plan)]
    lines.append(f"Would help: {_advice(plan, changes)}.")
    if devices_needed and devices_needed > len(plan.machines):
        largest = max(plan.machines, key=lambda machine: machine.budget_bytes)
        lines.append(
            f"{devices_needed} devices like {largest.name} would hold the whole model in memory."
        )
    lines += [smaller_text(smaller)] if smaller else []
    warnings = [*_unmet_context(plan), *_failure(plan)]
    return [*lines, "", *warnings] if warnings else lines


def smaller_text(smaller: Smaller) -> str:
    return f"The largest known file that fits is {file_text(smaller)}, but {FEWER_BITS}."


def file_text(smaller: Smaller) -> str:
    speed = f", {_rounded(smaller['tokens_per_s'])} tok/s" if smaller["tokens_per_s"] else ""
    return f"{smaller['name']} ({size_text(smaller['download_bytes'])}{speed})"


def _fit(plan: Forecast) -> str:
    missing = size_text(plan.missing_bytes)
    if plan.runs and plan.resident:
        return f"Runs with experts on disk: {missing} of memory are missing."
    if plan.runs and plan.requantized:
        routed = plan.demand.routed
        share = f"{len(plan.requantized) * routed} of {plan.demand.layers * routed} experts"
        return f"Fits with {share} in 4 bits instead of 8: answers are worse."
    if plan.runs:
        tokens = plan.request_tokens or plan.usage.context_tokens
        return f"Fits in memory, with a context of {tokens:,} tokens."
    if plan.layout:
        context = f"a context of {plan.usage.context_tokens:,} tokens"
        return f"Does not fit: the weights fit, but {missing} are missing for {context}."
    return f"Does not fit: {missing} of memory are missing."


def _unmet_context(plan: Forecast) -> list[str]:
    wanted, limit = plan.usage.context_tokens, plan.demand.context_max
    if wanted <= limit:
        return []
    return [f"No request can have {wanted:,} tokens: the model's own limit is {limit:,}."]


def _failure(plan: Forecast) -> list[str]:
    """Say what the loss of a device costs at the full context."""
    losses = plan.losses
    full = next((loss for loss in losses if loss.context_tokens == plan.request_tokens), None)
    if full is None:
        return []
    tokens = full.context_tokens
    if not full.survivors_tokens_per_s:
        held = max((e.context_tokens for e in losses if e.survivors_tokens_per_s), default=0)
        what = f"{tokens:,} tokens, only {held:,}" if held else "the model"
        return [f"After a failure, the others cannot hold {what}. One more device would help."]
    unknown = ", plus the time to read disks of unknown speed" if full.weights_s is None else ""
    others = [machine.name for machine in plan.machines]
    asker = others.pop(plan.asker)
    lost = others[0] if len(others) == 1 else f"a device other than {asker}"
    after = f"{_rounded(full.survivors_tokens_per_s)} instead of {_rounded(full.tokens_per_s)}"
    is_slower = full.survivors_tokens_per_s < full.tokens_per_s
    speed = f"Decode at that context is then {after} tok/s" if is_slower else "Decode is no slower"
    return [
        f"If {lost} fails at {tokens:,} tokens of context, an answer pauses for "
        f"{duration_text(full.pause_s)}{unknown}. {speed}.",
        *_spilling(plan, tokens),
        *_requantizing(plan),
    ]


def _spilling(plan: Forecast, tokens: int) -> list[str]:
    """Name the disks that lack room for the KV copies of a conversation, or else what they need."""
    both = zip(plan.machines, plan.memories, strict=True)
    if short := [(m, each) for m, each in both if not each.protects(tokens, tokens, on_disk=True)]:
        sizes = (f"{_gb(each.spilled(tokens) - each.disk)} on {m.name}" for m, each in short)
        return [
            f"KV cache copies have room for only {plan.protected_tokens:,} tokens. To keep the "
            f"pause short, free {', '.join(sizes)}."
        ]
    if not (size := max(each.spilled(tokens) for each in plan.memories)):
        return []
    return [
        f"Beyond {copied_tokens(plan.memories):,} tokens, KV cache copies take up to {_gb(size)} "
        "on each disk, in addition to device.disk_free_mb."
    ]


def _requantizing(plan: Forecast) -> list[str]:
    survivors = sorted(plan.machines, key=lambda machine: machine.budget_bytes)[:-1]
    is_short = plan.demand.missing_bytes(rooms_bytes(plan.demand, survivors))
    if not (is_short and plan.demand.requantized_lot_bytes):
        return []
    return [
        "The other devices may then requantize experts to 4 bits and read the prompt again, "
        "because memory.narrow is true."
    ]


def _gb(size: int) -> str:
    return f"{-(-size // 10**8) / 10:.1f} GB"


def _disk(plan: Forecast) -> list[str]:
    """Name the disk space of a model that needs much more of it than of memory."""
    if (table := plan.demand.table) is None:
        return []
    line = (
        f"Disk: {size_text(plan.installed_bytes)} to install it, with an embedding table of "
        f"{size_text(table.disk_bytes)} that stays there"
    )
    if plan.layout and len(plan.machines) > 1:
        line += f"; at least {size_text(max(plan.disks_bytes))} on each other device"
    return [f"{line}."]


def _speed(plan: Forecast) -> str:
    if not plan.runs:
        return "Speed: none, because it cannot run."
    speeds = dict.fromkeys(map(_rounded, (plan.tokens_per_s, plan.best_tokens_per_s)))
    wait = duration_text(plan.first_token_us / 1e6)
    waits = f"{wait} for {plan.usage.prompt_tokens:,} prompt tokens"
    if plan.long_prompt_us and plan.usage.prompt_tokens != LONG_PROMPT_TOKENS:
        waits += f", {duration_text(plan.long_prompt_us / 1e6)} for {LONG_PROMPT_TOKENS:,}"
    return f"Speed: {' to '.join(speeds)} tok/s; first token in {waits}."


def _drafts(plan: Forecast) -> list[str]:
    if not (plan.runs and plan.demand.draft_head_bytes):
        return []
    if not plan.drafting_us:
        return ["With drafts: no faster, because no memory is left for the draft head."]
    speeds = dict.fromkeys(_rounded(plan.drafted_tokens_per_s(each)) for each in ACCEPTANCES)
    low, high = (round(100 * each) for each in ACCEPTANCES)
    return [
        f"With drafts: {' to '.join(speeds)} tok/s for one user, assuming that its draft head is "
        f"right {low} to {high} % of the time."
    ]


def _users(plan: Forecast) -> list[str]:
    users = plan.usage.summary.users
    if users == 1 or not plan.runs:
        return []
    return [f"With {users} users at once: {_rounded(plan.user_tokens_per_s)} tok/s for each."]


def _unused(plan: Forecast) -> list[str]:
    """Name the hardware that adds nothing to the predicted speed."""
    lines = []
    if plan.runs:
        both = zip(plan.machines, plan.owned, strict=True)
        if idle := [m.name for m, lots in both if not lots and m.name not in plan.replica_names]:
            more = f" and {len(idle) - NAMED_MAX} more" if len(idle) > NAMED_MAX else ""
            lines.append(f"No share of the work goes to {', '.join(idle[:NAMED_MAX])}{more}.")
    if len(plan.machines) > PARTICIPANTS_MAX:
        lines.append(
            f"At most {PARTICIPANTS_MAX} devices compute a model, and the others pass requests on. "
            "To use more, run several swarms behind one proxy (docs/performance.md)."
        )
    if gpus := [machine.name for machine in plan.machines if machine.has_gpu]:
        lines.append(f"Only CPUs are counted, not the GPU of {', '.join(gpus)}.")
    return lines


def _rounded(tokens_per_s: float) -> str:
    return f"{tokens_per_s:.{1 if tokens_per_s >= 0.1 else 2}f}"


def _advice(plan: Forecast, changes: Changes) -> str:
    """Name the change that brings the most speed, or else a way to make the model fit."""
    possible = (change for change in changes if change[1].usage == plan.usage)  # not --split
    what, best = max(possible, key=lambda change: change[1].user_tokens_per_s)
    if best.user_tokens_per_s > GAIN_MIN * plan.user_tokens_per_s:
        each = " for each" if plan.usage.summary.users > 1 else ""
        return f"{what} ({_rounded(best.user_tokens_per_s)} tok/s{each})"
    if not plan.runs and plan.layout:
        return "a shorter context (--context-tokens), or more devices"
    if not plan.runs:
        budget_mb = -(-enough_each(plan) // 1_000_000)
        return f"more devices, fewer bits, or `budget_mb = {budget_mb}` under [memory] on each"
    if plan.requantized or plan.resident:
        return "more memory, or a smaller model"
    return "a smaller model or faster devices; one more device gains little"
