"""`coeld status` shows the swarm as this device sees it."""

import argparse
import json
import time
from collections.abc import Iterable
from itertools import groupby
from typing import TYPE_CHECKING, Final

from coeld.diagnosis.checks import machine, network, pause, shared_name, versions
from coeld.diagnosis.devices import describe_devices, device_names, held_bytes
from coeld.host.daemon_client import get_json, get_status
from coeld.ids import NodeId
from coeld.settings.network import joined_address
from coeld.ui.client import add_socket_options, socket_of
from coeld.ui.render.overview import drafts_text, overview, verdict_lines
from coeld.ui.render.swarm_summary import headline
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus, OpenModelStatus

if TYPE_CHECKING:
    from rich.table import Table

PARTS_SHOWN: Final = 3
"""With more partly owned layers than this, a percentage is shown in place of their experts."""
UNFOLDED_NAME: Final = 14
"""A longer name may be folded, so that the layers keep some room in a narrow terminal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--verbose", action="store_true", help="also show layers, sensors and links")
    form.add_argument("--json", action="store_true", help="print everything as JSON")
    form.add_argument("--watch", action="store_true", help="keep updating until Ctrl-C")


def run(arguments: argparse.Namespace) -> None:
    if arguments.watch:
        from coeld.ui.render.watch import watch

        watch(socket_of(arguments))
        return
    socket = socket_of(arguments)
    if arguments.json:  # as the daemon sends it, whatever its release
        print(json.dumps(get_json(socket, "/status"), indent=1))
    elif arguments.verbose:
        print_details(get_status(socket))
    else:
        print(overview(get_status(socket), time.time()))


def print_details(status: DaemonStatus) -> None:
    from rich.console import Console

    print("\n".join(verdict_lines(status)))
    console = Console(highlight=False, markup=False)
    about_swarm = headline, token, devices, models, protection, takeover, request_rates, links
    for part in (*about_swarm, remarks):
        if shown := part(status):
            console.print(shown)
    console.print(f"coeld {status.versions.coeld}")
    console.print(f"this device: {this_device(status)}")


def remarks(status: DaemonStatus) -> str:
    """Describes what keeps this device from working with others, and what helps."""
    found = *pause(status), *network(status), *shared_name(status), *versions(status)
    return "\n".join(f"{check.name} {check.found}. {check.advice}".rstrip() for check in found)


def this_device(status: DaemonStatus) -> str:
    """Returns a line with this machine's sensor readings and kernel speeds."""
    found = machine(status.sensors, status.engine.gpu)
    parts = [f"{check.name} {check.found}" for check in found]
    parts.append(f"back end {status.engine.backend.describe()}")
    kernels = status.engine.kernels
    parts += [
        f"{kind} kernels {speeds['1'].gb_per_s:.1f} GB/s"
        for kind, speeds in (("dense", kernels.dense), ("experts", kernels.experts))
        if speeds
    ]
    return ", ".join(parts)


def token(status: DaemonStatus) -> str:
    """Compares the measured time of a token with the cost model's prediction."""
    found = status.engine.token
    if not found or not found.predicted_us:
        return ""
    text = f"time per token: {found.predicted_us / 1000:.1f} ms predicted"
    if found.measured_us:
        text += f", {found.measured_us / 1000:.1f} ms measured"
    if found.drafts:
        text += f"; {drafts_text(found.drafts.acceptance, found.drafts.gain)}"
    return text


def devices(status: DaemonStatus) -> "Table":
    """Returns a row per device, with the layers that it computes and those it holds as standby."""
    node, model = status.node, status.node.model
    columns = "device", "state", "memory", "speed", "CPU", "layers", "standby"
    table = table_of("devices", *columns)
    shown = {one.node: one for one in describe_devices(status)}
    for member in node.members:
        held = _lots(node.owners.get(member.node, ()))
        primary = _lots(node.routes.primary.get(member.node, ()))
        table.add_row(
            shown[member.node].name + (" *" if member.node == node.me else ""),
            shown[member.node].state,
            _memory(member, model),
            f"{member.kernel_mb_per_s / 1e3:.1f} GB/s",
            f"{member.cpu_load_percent} %",
            *(_layers(lots, model) for lots in (held & primary, held - primary)),
        )
    for column in table.columns[1:-2]:
        column.no_wrap = True
    table.columns[0].no_wrap = all(len(str(c)) <= UNFOLDED_NAME for c in table.columns[0].cells)
    table.caption = "* this device. Speed is the rate at which a device reads weights."
    return table


def _lots(runs: Iterable[list[int]]) -> set[tuple[int, int]]:
    return {(layer, first + offset) for layer, first, count in runs for offset in range(count)}


def _layers(lots: set[tuple[int, int]], model: OpenModelStatus | None) -> str:
    """Gives partial layers as a percentage, because a lot may be only a slice of an expert."""
    runs = [[layer, lot, 1] for layer, lot in lots]
    return layers_owned(runs, model.experts, parts_shown=0) if model else ""


def models(status: DaemonStatus) -> "Table | None":
    """Lists the models of all devices, if there are several."""
    if len(status.models) < 2:
        return None
    table = table_of("models", "model", "kind", "state", "running", "waiting")
    for model in status.models:
        name = model.name + (" (default)" if model.default else "")
        counts = str(model.running), str(model.waiting)
        table.add_row(name, model.kind, model.state, *counts)
    return table


def protection(status: DaemonStatus) -> str:
    """Describes how much of the last conversation the loss of a device would compute again."""
    if not (status.engine.stats and (found := status.engine.stats.protection)):
        return ""
    tokens, protected, took_s = found.tokens, found.protected_tokens, found.recompute_s
    return (
        f"last conversation: {protected:,} of {tokens:,} tokens are protected; if a device fails, "
        f"{tokens - protected:,} are computed again{f' in about {took_s:.1f} s' if took_s else ''}"
    )


def takeover(status: DaemonStatus) -> str:
    """Describes how long each device would read from its disk to take over a lost share."""
    names = device_names(status)
    reading = [
        f"{names[member.node]} {member.takeover_s:.1f} s"
        for member in status.node.members
        if member.takeover_s
    ]
    return f"time to load standby weights after a failure: {', '.join(reading)}" if reading else ""


def request_rates(status: DaemonStatus) -> str:
    """Returns a line with the rounded request rates of each device that gets requests."""
    lines, names = [], device_names(status)
    for member in status.node.members:
        rates = member.asked_per_min
        if rates and (rates.requests or rates.prompt_tokens or rates.tokens):
            lines.append(
                f"{names[member.node]}, long-term average per hour:"
                f" {60 * rates.requests:,.0f} requests, {60 * rates.prompt_tokens:,.0f}"
                f" prompt tokens, {60 * rates.tokens:,.0f} answer tokens"
            )
    return "\n".join(lines)


def _memory(member: MemberStatus, model: OpenModelStatus | None) -> str:
    """Formats the weights that a device holds, and its budget."""
    budget = f"{member.memory_budget_bytes / 1e6:,.0f} MB"
    held = held_bytes(member, model)
    return f"{held / 1e6:,.0f} of {budget}" if held else budget


def table_of(title: str, *columns: str) -> "Table":
    from rich import box
    from rich.table import Table

    table = Table(
        title=title,
        title_justify="left",
        caption_justify="left",
        box=box.SIMPLE_HEAD,
        padding=(0, 1, 0, 0),
        pad_edge=False,
    )
    for name in columns:
        table.add_column(name, overflow="fold")
    return table


def layers_owned(runs: list[list[int]], experts: int, parts_shown: int = PARTS_SHOWN) -> str:
    """Formats [[layer, first, count], …] as "0-2, 5, 7[0-3,6]". Partial layers name their
    experts."""
    owned: dict[int, list[int]] = {}
    for layer, first, count in runs:
        owned.setdefault(layer, []).extend(range(first, first + count))
    whole = [layer for layer, numbers in owned.items() if len(numbers) == experts]
    parts = sorted(owned.keys() - whole)
    texts = [f"{layer}[{','.join(_ranges(owned[layer]))}]" for layer in parts]
    if len(parts) > parts_shown:
        percent = round(100 * sum(len(owned[layer]) for layer in parts) / (len(parts) * experts))
        texts = [f"{percent} % of {', '.join(_ranges(parts))}"]
    return ", ".join([*_ranges(whole), *texts])


def _ranges(numbers: list[int]) -> list[str]:
    """Joins consecutive numbers: [0, 1, 2, 5] becomes ["0-2", "5"]."""
    distances = groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0])
    ranges = [[number for _, number in group] for _, group in distances]
    return [f"{one[0]}-{one[-1]}" if len(one) > 1 else f"{one[0]}" for one in ranges]


def links(status: DaemonStatus) -> "Table | None":
    """Lists the control link and the data path to each device, if there are any."""
    bus, engine = status.bus, status.engine
    measured = {link.node: link for link in engine.links}
    names = device_names(status)
    adapters = {path.node: path.adapter for path in status.network.paths}
    table = table_of(
        "links", "to", "adapter", "state", "messages", "calls", "per call", "RTT p50 p99", "MB/s"
    )
    rows = [
        (link.node or NodeId(""), joined_address(link.host.partition("%")[0], link.port),
         "up" if link.up else "down", f"{link.messages:,}") for link in bus.links
    ]  # fmt: skip
    listed = {row[0] for row in rows}
    rows += [(node, "", "", "") for node in sorted({*measured, *adapters}) if node not in listed]
    table.columns[0].no_wrap = True  # an address is of no use in two pieces
    for node, where, state, messages in rows:
        peer, link = engine.peers.get(node), measured.get(node)
        call_us = peer.rtt_us_p50 if peer else None
        table.add_row(
            names.get(node) or node or where,
            adapters.get(node) or "",
            state,
            messages,
            f"{peer.calls if peer else 0:,}",
            f"{call_us / 1000:.2f} ms" if call_us else "",
            f"{link.rtt_us / 1000:.2f} {link.rtt_p99_us / 1000:.2f} ms" if link else "-",
            f"{link.mb_per_s:,}" if link and link.mb_per_s else "-",
        )
    return table if rows else None
