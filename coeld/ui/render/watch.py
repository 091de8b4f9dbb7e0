"""`coeld status --watch` shows the swarm live, in a terminal of at least 60 columns."""

import time
from collections import Counter
from contextlib import suppress
from math import ceil
from pathlib import Path
from typing import Final

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from coeld.diagnosis.checks import checks
from coeld.diagnosis.devices import celsius, describe_devices, held_bytes, present
from coeld.errors import CoeldError
from coeld.host.daemon_client import get_status
from coeld.ids import NodeId
from coeld.ui.render.columns import NAME_COLUMNS, shortened
from coeld.ui.render.overview import verdict_lines
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus, OpenModelStatus

REFRESH_S: Final = 1.0
ANSWER_S: Final = 10.0
SHADES: Final = "·░▒▓█"
"""These show how much of some layers a device holds, from nothing to all."""
WORKING: Final = "●", "green"
SIGNS: Final = {
    "starting": ("◐", "blue"),
    "loading": ("◐", "blue"),
    "paused": ("○", "yellow"),
    "silent": ("◐", "yellow"),
    "lacks memory": ("▲", "red"),
    "failing": ("▲", "red"),
    "away": ("✕", "red"),
    "incompatible": ("≠", "red"),
}
"""Holds the sign and colour of each state in which a device does not work normally."""
WARM_CELSIUS: Final = 75
BUSY_PERCENT: Final = 70
OTHER_COLUMNS: Final = 32
"""A device's line needs this many columns besides its name, its state and its strip of layers."""
STRIP_MAX: Final = 60
OTHER_LINES: Final = 14
"""This many lines lie above and below the devices."""


def watch(socket: Path) -> None:
    """Shows the swarm until Ctrl-C, even across restarts of the daemon. Raises CoeldError."""
    console = Console(highlight=False)
    if not console.is_terminal:
        raise CoeldError("--watch needs a terminal. Programs read `coeld status --json`.")
    before, before_s = None, 0.0
    with (
        suppress(KeyboardInterrupt),
        Live(console=console, screen=True, auto_refresh=False) as live,
    ):
        while True:
            try:
                status, now_s = get_status(socket, ANSWER_S), time.monotonic()
                live.update(picture(status, before, now_s - before_s, *console.size), refresh=True)
                before, before_s = status, now_s
            except CoeldError as exc:
                live.update(str(exc), refresh=True)
            time.sleep(REFRESH_S)


def picture(
    status: DaemonStatus,
    before: DaemonStatus | None,
    elapsed_s: float,
    width: int = 80,
    height: int = 24,
) -> Group:
    """Renders one frame. Rates are computed from `before`, the status of `elapsed_s` ago."""
    problems = [check for check in checks(status) if check.advice and check.name != "swarm"]
    return Group(
        Text("\n".join(verdict_lines(status)), "bold"),
        Text(answers(status, before, elapsed_s) + "\n"),
        _devices(status, before, width, height - OTHER_LINES),
        *(Text(f"\n{check.name}: {check.found}. {check.advice}", "yellow") for check in problems),
    )


def answers(status: DaemonStatus, before: DaemonStatus | None, elapsed_s: float) -> str:
    """Describes how many answers this device is generating, and how fast."""
    running = status.engine.running_requests
    noun = "answer" if running == 1 else "answers"
    text = f"{running or 'no'} {noun} under way here"
    if status.engine.stats and (waiting := status.engine.stats.waiting):
        text += f", {waiting} more wait"
    if before and status.engine.pid == before.engine.pid:
        tokens = status.engine.generated_tokens - before.engine.generated_tokens
        if tokens > 0:
            text += f", {tokens / elapsed_s:.1f} tokens/s"
    return text


def _devices(status: DaemonStatus, before: DaemonStatus | None, width: int, lines: int) -> Table:
    node, devices = status.node, describe_devices(status)
    room = width - OTHER_COLUMNS - max(len(one.state) for one in devices)
    name_columns = min(NAME_COLUMNS, 2 * room // 3)
    strip = min(STRIP_MAX, room - name_columns)
    table = Table(box=None, padding=(0, 1, 0, 0), pad_edge=False, caption_justify="left")
    for name in "", "device", "state", "holds", "memory", "load", "heat", "link":
        table.add_column(name, no_wrap=True, header_style="dim")
    table.columns[1].max_width = name_columns
    members = {one.node: one for one in present(status)}
    for device in devices[: max(1, lines)]:
        sign, colour = SIGNS.get(device.state, WORKING)
        table.add_row(
            Text(sign, colour),
            Text(shortened(device.name)),
            Text(device.state, colour),
            _strip(node.owners.get(device.node, []), node.model, strip),
            *_figures(members.get(device.node), status),
            _link(status, before, device.node),
        )
    if (hidden := len(devices) - lines) > 0:
        table.caption = f"and {hidden} more: coeld status shows all"
    return table


def _figures(member: MemberStatus | None, status: DaemonStatus) -> tuple[Text, Text, Text]:
    """Returns a device's memory, load and temperature, which are blank unless it is running."""
    if member is None:
        return Text(), Text(), Text()
    heat, load = celsius(member, status), member.cpu_load_percent
    return (
        Text(_full(member, status.node.model)),
        Text(f"{load} %", "yellow" if load >= BUSY_PERCENT else ""),
        Text(f"{heat}°" if heat else "", "yellow" if heat >= WARM_CELSIUS else ""),
    )


def _full(member: MemberStatus, model: OpenModelStatus | None) -> str:
    """Returns the share of a device's memory budget that is in use."""
    return f"{held_bytes(member, model) / max(1, member.memory_budget_bytes):.0%}"


def _strip(runs: list[list[int]], model: OpenModelStatus | None, width: int) -> str:
    """Draws the model's layers from left to right, darker where the device holds more of them."""
    if not model:
        return ""
    layers, experts = model.layers, model.experts
    width = min(width, layers)
    layers_in_column = Counter(layer * width // layers for layer in range(layers))
    held = [0] * width
    for layer, _first, count in runs:
        held[layer * width // layers] += count
    darkest = len(SHADES) - 1
    strip = ""
    for column, count in enumerate(held):
        capacity = layers_in_column[column] * experts
        strip += SHADES[ceil(darkest * count / capacity)]  # rounded up: a single expert shows
    return strip


def _link(status: DaemonStatus, before: DaemonStatus | None, node: NodeId) -> str:
    """Returns the round-trip time to a device, with an arrow while this device calls it."""
    bus = {link.node: link for link in status.bus.links}
    if node in bus and not bus[node].up:
        return "down"
    measured = {link.node: link.rtt_us for link in status.engine.links}
    text = f"{measured[node] / 1000:.2f} ms" if node in measured else ""
    is_calling = 0 < _calls(before, node) < _calls(status, node)
    return f"{text} ⇄" if is_calling else text


def _calls(status: DaemonStatus | None, node: NodeId) -> int:
    peer = status.engine.peers.get(node) if status else None
    return peer.calls if peer else 0
