"""Writes the results in Markdown that also reads well in a terminal. Pure."""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

from coeld.ui.render.columns import printable, wrapped
from coeld.ui.render.overview import drafts_text
from coeld.ui.swarm_report.figures import (
    AnswerTraffic,
    Device,
    DrillResult,
    MeasuredSpeeds,
    NumberedStage,
    Pruned,
    Quality,
    SwarmReport,
)
from coeld.units import size_text
from coeld.wire.ipc.stats import WaitStats

NONE: Final = "-"


def markdown(report: SwarmReport) -> str:
    title = f"# {printable(report.model)} on {_counted(len(report.devices), 'device')}"
    blocks = [title, *_settings(report), "## Speed", *_speed(report)]
    if report.pruned:
        blocks += ["## Pruning", *_pruning(report, report.pruned)]
    blocks += ["## Memory", *_memory(report)]
    if report.drill:
        blocks += ["## A member is left out", *_drill(report, report.drill)]
    blocks += ["## Hardware", *_hardware(report)]
    return "\n\n".join(filter(None, blocks)) + "\n"


# Sections


def _settings(report: SwarmReport) -> Iterator[str]:
    settings = report.settings
    yield _text(
        f"Measured with coeld {report.coeld}. Speeds are medians of "
        f"{_counted(report.repeats, 'run')}, each with a built-in prompt of "
        f"{report.prompt_tokens:,} tokens and {report.gen_tokens:,} decoded tokens."
    )
    budget = f"{settings.kl_budget:g}"
    if settings.kl_budget:
        budget += " is configured, but the speeds below are those of exact prompts"
    yield _list(
        f"Back end: {settings.backend}{', with a GPU' * settings.used_gpu}",
        f"KV cache: {settings.kv_bits} bits" if settings.kv_bits else "",
        f"KL budget: {budget}",
        f"Layout: {_layout(report)}" if report.stages else "",
        f"For lack of memory, {_percent(settings.requantized_share)} of the experts have 4 bits."
        * bool(settings.requantized_share),
        "For lack of memory, some experts are read from disk." * settings.reads_experts_from_disk,
        "The answers did not all take this route, so the medians mix several layouts."
        * (not report.is_layout_steady),
    )


def _layout(report: SwarmReport) -> str:
    def where(stages: Sequence[NumberedStage]) -> str:
        devices = sorted(stages[0].devices)
        layers = f"layers {stages[0].first} to {stages[-1].stop - 1}"
        return f"{layers} on {_named(devices)}{' together' * (len(devices) > 1)}"

    runs = groupby(report.stages, lambda stage: stage.devices)
    text = ", then ".join(where([*run]) for _devices, run in runs)
    is_divided = len({n for stage in report.stages for n in stage.devices}) > 1
    return f"{text}; device {report.coordinator} coordinates" if is_divided else text


def _speed(report: SwarmReport) -> Iterator[str]:
    def row(label: str, timing: MeasuredSpeeds) -> list[str]:
        prefill = timing.prefill_tokens_per_s, timing.predicted_prefill
        decode = timing.decode_tokens_per_s, timing.predicted_decode
        return [label, *map(_rate, prefill + decode)]

    alone, swarm, count = report.alone, report.swarm, len(report.devices)
    yield _table(
        ["", "prefill tok/s", "predicted", "decode tok/s", "predicted"],
        row("device 1 alone", alone),
        row(f"swarm of {count}", swarm),
    )
    if alone.not_measured:
        yield _text(
            f"Device 1 alone was not measured: {alone.not_measured}. Its prediction assumes that "
            "the whole model is in memory."
        )
    else:
        threads = _counted(alone.threads or 1, "thread")
        yield _text(
            f"Device 1 alone ran the same prompts on its CPU, with {threads} and the back end "
            f"{alone.backend}."
        )
    sentences = [
        f"A decoded token took the swarm {swarm.compute_ms:.1f} ms of computing, "
        f"{swarm.waiting_ms:.1f} ms of waiting for peers, {swarm.network_ms:.1f} ms on the "
        f"network and {swarm.overhead_ms:.1f} ms of overhead."
    ]
    if swarm.draft_gain:
        outcome = drafts_text(swarm.draft_acceptance, swarm.draft_gain)
        sentences.append(f"In the swarm, {outcome}. The other decode speeds are without drafts.")
    if count > 1 and not report.pruned:
        sentences.append(_traffic_sentence(report.traffic))
    yield _text(*sentences)
    yield _text(*describe_wait(report.all_reduce_wait))


def _traffic_sentence(traffic: AnswerTraffic) -> str:
    if traffic.not_measured:
        return f"The traffic was not measured: {traffic.not_measured}."
    return (
        f"For one prompt and its answer, the devices sent {_size(traffic.activation_bytes)} of "
        f"activations and {_size(traffic.kv_copy_bytes)} of KV cache copies."
    )


def describe_wait(wait: WaitStats | None) -> list[str]:
    """Return the sentences on how device 1 waits for all-reduces: none if it is in no group."""
    if wait is None:
        return []
    if wait.has_cpu_quota:
        return ["During an all-reduce device 1 sleeps, because it has a CPU quota."]
    choice = "spins" if wait.spins else "sleeps"
    if wait.preload_bytes:
        choice += f" and loads up to {wait.preload_bytes >> 20} MiB of the next weights"
    return [
        f"During an all-reduce device 1 {choice}.",
        f"Decode speed relative to sleeping, median of {wait.rounds} rounds: spinning × "
        f"{wait.spin_speedup:.2f}, spinning and loading × {wait.preload_speedup:.2f}.",
    ]


def _pruning(report: SwarmReport, pruned: Pruned) -> Iterator[str]:
    swarm, exact, traffic = report.swarm, report.traffic, pruned.traffic or AnswerTraffic()
    if pruned.not_measured:
        yield _text(
            f"With a KL budget of {pruned.kl_budget:g}, nothing was pruned: {pruned.not_measured}."
        )
        yield _text(_traffic_sentence(exact)) if len(report.devices) > 1 else ""
        return

    def speeds(label: str, *figures: float | None) -> list[str]:
        return [label, *map(_rate, figures[:2]), _ratio(figures[2])]

    def sizes(label: str, before: int | None, after: int | None) -> list[str]:
        ratio = after / before if before and after is not None else None
        return [label, _size(before), _size(after), _ratio(ratio)]

    prefill = swarm.prefill_tokens_per_s, pruned.prefill_tokens_per_s, pruned.prefill_gain
    decode = swarm.decode_tokens_per_s, pruned.decode_tokens_per_s, pruned.decode_gain
    rows = [speeds("prefill, tok/s", *prefill), speeds("decode, tok/s", *decode)]
    if (saved := pruned.expert_rows_saved) is not None:
        rows.append(["expert work on the prompt", "100 %", _percent(1 - saved), _ratio(1 - saved)])
    if exact.total_bytes:
        rows += [
            sizes("sent between devices", exact.total_bytes, traffic.total_bytes),
            sizes("of that, activations", exact.activation_bytes, traffic.activation_bytes),
            sizes("of that, KV cache copies", exact.kv_copy_bytes, traffic.kv_copy_bytes),
        ]
    yield _table(["", "exact", f"KL budget {pruned.kl_budget:g}", "ratio"], *rows)
    notes = [
        "Exact and pruned prompts ran by turns, and a speed's ratio is the median of the pairs."
    ]
    if exact.not_measured:
        notes.append(_traffic_sentence(exact))
    elif exact.total_bytes:
        notes.append("The bytes are those of one prompt and its answer.")
    else:
        notes.append("Nothing was sent between devices, because one device computed the answers.")
    yield _text(*notes)
    yield _text(_loss(pruned.quality or Quality()))


def _loss(quality: Quality) -> str:
    if quality.kl is None or quality.top1_agreement is None:
        return f"The KL divergence was not measured: {quality.not_measured}."
    return (
        f"**Pruning lost a KL divergence of {quality.kl:.4f} ± {quality.kl_error:.4f} nats per "
        f"token,** over {quality.tokens_scored} tokens of the exact answers. The likeliest token "
        f"stayed the same for {_percent(quality.top1_agreement)} of them."
    )


def _memory(report: SwarmReport) -> Iterator[str]:
    def row(label: str, share: str, *sizes: int | None) -> list[str]:
        resident, source = sizes[-1], report.source_bytes
        return [label, share, *map(_mb, sizes), _percent(resident / source) if resident else NONE]

    devices = report.devices
    sizes = [(d.budget_bytes, d.weights_bytes, d.resident_bytes) for d in devices]
    rows = [
        row(f"device {device.number}", _percent(device.share) if device.share else NONE, *own)
        for device, own in zip(devices, sizes, strict=True)
    ]
    if len(devices) > 1:
        columns = zip(*sizes, strict=True)
        rows.append(row("all", "", *(None if None in each else sum(each) for each in columns)))
    yield _text(
        f"The model's 16-bit source takes {_mb(report.source_bytes)}, and its stored weights take "
        f"{_mb(report.weights_bytes)} ({_percent(report.weights_bytes / report.source_bytes)})."
    )
    yield _table(["", "share", "budget", "weights", "resident", "of the source"], *rows)
    notes = [
        "*Share* is the part of the experts that a device computes. *Weights* are those in its "
        "memory, with standby copies. *Resident* is all memory of its daemon."
    ]
    if crowded := [d.number for d in devices if d.hardware and d.hardware.open_models > 1]:
        notes.append(f"Both include other open models on {_named(crowded)}.")
    if silent := [d.number for d in devices if None in (d.weights_bytes, d.resident_bytes)]:
        notes.append(f"Figures are missing for {_named(silent)}: earlier releases report none.")
    yield _text(*notes)


def _drill(report: SwarmReport, drill: DrillResult) -> Iterator[str]:
    if drill.not_measured:
        yield _text(f"The drill could not be run: {drill.not_measured}.")
        return
    role = ", which was the coordinator," if drill.was_coordinator else ""
    outcome = "**The text stayed the same,**"
    if not drill.is_same_text:
        outcome = f"**The text changed after {drill.equal_tokens} tokens,**"
    yield _text(
        f"Device {drill.left_out}{role} was left out after {drill.after_tokens} of an answer's "
        f"{drill.tokens} tokens. {outcome} and the answer paused for {drill.pause_s:.2f} s.",
        "After a real failure, the pause also includes the time to notice it.",
    )
    if drill.passed_over:
        yield _text(
            f"The drill could not leave out {_named(drill.passed_over)}, because no standby was "
            "ready to take over at once. One that lacks memory loads only after a real failure."
        )
    backends = {device.hardware.backend for device in report.devices if device.hardware}
    if not drill.is_same_text and (backends != {"native"} or report.settings.used_gpu):
        yield _text(
            "Only the native kernels promise the same text. With ONNX Runtime, rounding depends on "
            "the layout, which can change the choice between two equally likely tokens."
        )


def _hardware(report: SwarmReport) -> Iterator[str]:
    yield _list(*(f"**Device {each.number}:** {_device(each, report)}" for each in report.devices))


def _device(device: Device, report: SwarmReport) -> str:
    release = f"coeld {device.coeld or 'of an unknown version'}"
    if hardware := device.hardware:
        board = hardware.board if hardware.board != "unknown" else ""
        parts = board, hardware.processor, f"{size_text(hardware.memory_bytes)} of memory"
        threads = _counted(hardware.threads, "thread")
        sentences = [
            ", ".join(filter(None, (*parts, device.gpu))),
            f"It runs {hardware.system}, Linux {hardware.kernel} and {release}, with "
            f"{threads} and {hardware.kernels} kernels",
        ]
        if hardware.backend != report.settings.backend:
            sentences.append(f"Its back end is {hardware.backend}")
    else:
        sentences = [f"It runs {release}, and did not describe its hardware"]
    disk = f", and its disk at {device.disk_mb_per_s:,} MB/s" if device.disk_mb_per_s else ""
    sentences.append(f"It reads weights at {device.kernel_mb_per_s:,} MB/s{disk}")
    for link in (each for each in report.links if each.device == device.number):
        rate = f", and carries {link.mb_per_s:,} MB/s" if link.mb_per_s else ""
        sentences.append(
            f"Its link to device 1 has a round trip of {link.rtt_us / 1e3:.2f} ms{rate}"
        )
    if device.celsius:
        sentences.append(f"It was at {device.celsius} °C")
    if hardware and hardware.throttled:
        sentences.append(f"**It has been throttled: {', '.join(hardware.throttled)}**")
    return ". ".join(sentences) + "."


# Blocks and figures


def _text(*sentences: str) -> str:
    return "\n".join(wrapped(" ".join(sentences)))


def _list(*items: str) -> str:
    return "\n".join(line for item in items if item for line in wrapped(item, "- "))


def _table(*rows: Sequence[str]) -> str:
    """The first row is the heading. All columns but the first are aligned to the right."""
    first, *others = (max(map(len, column)) for column in zip(*rows, strict=True))

    def line(cells: Sequence[str]) -> str:
        return f"| {' | '.join([cells[0].ljust(first), *map(str.rjust, cells[1:], others)])} |"

    rule = ["-" * first, *("-" * (width - 1) + ":" for width in others)]
    return "\n".join(map(line, [rows[0], rule, *rows[1:]]))


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def _named(numbers: Sequence[int]) -> str:
    if not numbers:
        return "a device that has gone"
    *first, last = map(str, numbers)
    return f"devices {', '.join(first)} and {last}" if first else f"device {last}"


def _rate(tokens_per_s: float | None) -> str:
    return NONE if tokens_per_s is None else f"{tokens_per_s:,.{1 if tokens_per_s >= 1 else 2}f}"


def _ratio(value: float | None) -> str:
    return NONE if value is None else f"× {value:.2f}"


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _size(size_bytes: int | None) -> str:
    return NONE if size_bytes is None else size_text(size_bytes)


def _mb(size_bytes: int | None) -> str:
    return NONE if size_bytes is None else f"{size_bytes / 1e6:,.0f} MB"
