"""Tracks the paths to one device, and chooses which to use. It does no I/O; time is an argument.

A path costs the time that a token's activations take on it: its round trip, and the transfer of a
small burst. Queues and busy processors only ever add time, so the smallest recent sample counts.
The cost is weighted by the kind of the worse adapter, which decides between paths that measure
alike. A path that works is left only for a clearly better one.
"""

import math
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from coeld.agent.paths.candidates import LOOPBACK, PathCandidate
from coeld.host.address import AdapterKind

RTT_SAMPLES: Final = 16
BURSTS: Final = 3
"""Each path is measured with this many bursts, where there is a choice."""
OVERHEAD_S: Final = 0.0005
"""Software adds this to every message. Differences well below it do not matter."""
WEIGHTS: Final = {AdapterKind.CABLE: 1.0, AdapterKind.WIFI: 1.5, AdapterKind.TUNNEL: 2.25}
GAIN_TO_BETTER_KIND: Final = 1.2
GAIN: Final = 1.5
"""The weighted cost must fall by this factor for a switch."""
PATIENCE_S: Final = 0.25
"""A doubted path may stay silent this long after another one has answered."""


@dataclass(slots=True, eq=False)
class Path:
    candidate: PathCandidate
    remote_adapter: str | None = None
    """This is none until the device's certificate has been seen on this path."""
    remote_kind: AdapterKind = AdapterKind.CABLE
    error: str | None = None
    """Says why the last probe failed."""
    probing: bool = True
    greeting: bool = False
    """A probe has connected, and waits for the certificate."""
    answered_at: float = -math.inf
    rtts_s: deque[float] = field(default_factory=lambda: deque(maxlen=RTT_SAMPLES))
    transfers_s: list[float] = field(default_factory=list)
    """Holds what each burst took beyond the round trip."""

    @property
    def works(self) -> bool:
        return self.remote_adapter is not None

    @property
    def kind(self) -> AdapterKind:
        local = self.candidate
        return local.kind if local.adapter == LOOPBACK else max(local.kind, self.remote_kind)

    @property
    def adapters(self) -> tuple[str, str | None]:
        """Paths between the same two adapters, such as IPv4 and IPv6, count as equally good."""
        adapter = self.candidate.adapter
        return adapter, adapter if adapter == LOOPBACK else self.remote_adapter

    @property
    def rtt_s(self) -> float:
        return min(self.rtts_s, default=0.0)

    @property
    def measured(self) -> bool:
        return len(self.transfers_s) >= BURSTS

    def needs_burst(self, current: "Path | None") -> bool:
        """A path of a better kind than the one in use is measured again and again: its first bursts
        may have met a queue."""
        return not self.measured or (current is not None and self.kind < current.kind)

    def cost(self, with_transfer: bool) -> float:
        transfer_s = min(self.transfers_s) if with_transfer else 0.0
        return (OVERHEAD_S + self.rtt_s + transfer_s) * WEIGHTS[self.kind]

    def median_cost(self) -> float:
        """Return the cost of a measured path by its median samples. With jitter, the smallest
        samples of two equal paths can differ by more than GAIN."""
        rtt_s = median(self.rtts_s or [0.0])
        return (OVERHEAD_S + rtt_s + median(self.transfers_s)) * WEIGHTS[self.kind]

    def record(self, rtt_s: float, now: float, loaded: bool) -> None:
        """Add a round trip. On an adapter that is `loaded`, a long one shows only its queue."""
        self.answered_at = now
        if not (loaded and self.rtts_s and rtt_s > self.rtt_s):
            self.rtts_s.append(rtt_s)

    def fail(self, error: str) -> None:
        self.error, self.remote_adapter = error, None
        self.rtts_s.clear()
        self.transfers_s.clear()


def contenders(paths: Collection[Path], current: Path | None) -> list[Path]:
    """Return one working path for each pair of adapters: the current one, or else the first."""
    found: dict[object, Path] = {}
    for path in sorted(paths, key=lambda each: each is not current):
        if path.works:
            found.setdefault(path.adapters, path)
    return [*found.values()]


def patience_s(current: Path | None) -> float:
    return PATIENCE_S + 4 * (current.rtt_s if current else 0.0)


def choose(
    paths: Collection[Path], current: Path | None, doubted_at: float, now: float
) -> Path | None:
    """Return the path to use. The `current` one stays until another has answered after
    `doubted_at`: a device that is silent on all paths says nothing about any of them."""
    answered = [path for path in paths if path.works and path.answered_at >= doubted_at]
    if not answered:
        return current
    rivals = contenders(answered, current)
    if current is not None and current in answered:
        return _improvement(current, rivals)
    awaited = [path for path in paths if path.probing and path not in answered]
    patient = now < min(path.answered_at for path in answered) + patience_s(current)
    if any(patient or (path.greeting and not path.works) for path in awaited):
        return current
    measured = all(path.measured for path in rivals)
    return min(rivals, key=lambda path: path.cost(measured))


def _improvement(current: Path, rivals: Collection[Path]) -> Path:
    def gains(path: Path) -> bool:
        if path.kind < current.kind:
            return GAIN_TO_BETTER_KIND * path.cost(True) < current.cost(True)
        return GAIN * path.median_cost() < current.cost(True)

    better = [path for path in rivals if current.measured and path.measured and gains(path)]
    return min(better, key=lambda path: path.cost(True), default=current)
