"""Decides which measurements have changed enough to be advertised. Pure.

Memory, speeds, links and request rates are measured often and never twice the same. If every
fluctuation were gossiped, lots would move for noise. So a figure is advertised again only when it
has left a band around its advertised value. Most are then rounded to the nearest power of STEP, so
that equal devices bid equally and a hash breaks the tie instead of measurement error. Memory and
processor speeds decide the shares, so they are advertised as measured, with narrower bands.
"""

import math
from collections.abc import Collection, Iterable
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.facts import GpuOffer, Resources
from coeld.sizing.readings import Readings
from coeld.wire.copying import updated
from coeld.wire.ipc.node import RequestsCounted
from coeld.wire.records import (
    LINKS_MAX,
    MB_PER_S_MAX,
    NAME_CHARS_MAX,
    RTT_US_MAX,
    DeviceRecord,
    MeasuredLink,
)
from coeld.wire.workload import RATE_MAX, Rates

STEP: Final = 1.5
BAND: Final = STEP**1.1
"""Half a step is rounding, the rest is wider than noise of ±10 %."""
BUDGET_BAND: Final = 0.9, 1.25
"""Less memory is urgent, more is not; together wider than noise of ±10 %."""
SPEED_BAND: Final = 1 / 1.3, 1.3
LOAD_POINTS: Final = 20
HEAT_POINTS: Final = 7
PRESSURE_POINTS: Final = 5
RESIDENT_PERCENT: Final = 3
RESIDENT_MB: Final = 8
"""Resident memory must change by more than both of these."""
PRESSED_PERCENT: Final = 10
CALM_PERCENT: Final = 1
SQUEEZE_S: Final = 30.0
RELAX_S: Final = 120.0
"""The budget shrinks or grows only so long after a change: pressure is a mean over a minute."""
SQUEEZED_MIN: Final = 50
"""So many percent of the budget stay in any case."""
RTT_US_MIN: Final = 200
"""Shorter round trips count as this long, because every call's overhead is larger."""
HALF_LIFE_S: Final = 900.0
"""A request rate decays with this half-life: a minute of load hardly shows, half an hour does."""
PER_HOUR: Final = 3600 * math.log(2) / HALF_LIFE_S
"""One event adds so much to a rate per hour."""

CHECK_S: Final = 60.0
"""Decaying rates are checked at this interval."""


def stepped_speed(figure: float) -> int:
    """Return the nearest power of STEP. 0, which means unknown or none, stays 0."""
    return round(STEP ** round(math.log(figure, STEP))) if figure >= 1 else 0


def moved(advertised: float, fresh: float, least: float = 1 / BAND, most: float = BAND) -> bool:
    """Return whether a figure has left the band around its advertised value."""
    return not least * advertised <= fresh <= most * advertised


def stepped(advertised: int, fresh: float) -> int:
    """Return the value to advertise after a measurement."""
    return stepped_speed(fresh) if moved(advertised, fresh) else advertised


class Squeeze:
    """Shrinks the memory budget while programs wait for memory, and restores it afterwards.

    Memory may be "available" and yet thrash: weights that are read back from disk again and again
    cost more than they are worth. systemd-oomd kills at 60 % of pressure.
    """

    def __init__(self) -> None:
        self.percent = 100
        self._changed_at = float("-inf")

    def budget(self, fresh: Resources, now: float) -> int:
        """Return the budget to advertise, given the pressure of the last minute."""
        pressure, since_s = fresh.readings.memory_pressure_percent or 0, now - self._changed_at
        if pressure >= PRESSED_PERCENT and since_s >= SQUEEZE_S and self.percent > SQUEEZED_MIN:
            self.percent = max(SQUEEZED_MIN, self.percent * 4 // 5)
            self._changed_at = now
        elif pressure <= CALM_PERCENT and since_s >= RELAX_S and self.percent < 100:
            self.percent = min(100, self.percent * 5 // 4 + 1)
            self._changed_at = now
        return fresh.memory_budget_bytes * self.percent // 100


def with_resources(me: DeviceRecord, fresh: Resources, budget_bytes: int) -> DeviceRecord:
    """Return this device's record after a measurement of its resources.

    Each quantity keeps its advertised value unless it has left its own band. Otherwise a change of
    one quantity would publish the noise of all others.
    """

    def speed(advertised: int, measured: int) -> int:
        return measured if moved(advertised, measured, *SPEED_BAND) else advertised

    def size(advertised: int, measured: int) -> int:
        return measured if moved(advertised, measured, *BUDGET_BAND) else advertised

    load_moved = abs(fresh.cpu_load_percent - me.cpu_load_percent) > LOAD_POINTS
    heat_moved = abs(fresh.celsius - me.celsius) > HEAT_POINTS
    return updated(
        me,
        memory_budget_bytes=size(me.memory_budget_bytes, budget_bytes),
        spare_bytes=size(me.spare_bytes, fresh.spare_bytes),
        cache_bytes=fresh.cache_bytes,
        kernel_mb_per_s=speed(me.kernel_mb_per_s, fresh.kernel_mb_per_s),
        row_mb_per_s=speed(me.row_mb_per_s, fresh.row_mb_per_s),
        cut_us=speed(me.cut_us, fresh.cut_us),
        gpu_name=fresh.gpu_name[:NAME_CHARS_MAX],
        gpu_memory_bytes=fresh.gpu_memory_bytes,
        gpu=GpuOffer(*map(stepped, me.gpu or (0, 0, 0, 0), fresh.gpu)) if fresh.gpu else None,
        cpu_load_percent=fresh.cpu_load_percent if load_moved else me.cpu_load_percent,
        celsius=min(max(0, fresh.celsius), 200) if heat_moved else me.celsius,
        disk_free_bytes=size(me.disk_free_bytes, fresh.disk_free_bytes),
        disk_mb_per_s=fresh.disk_mb_per_s,
        offload_bytes=fresh.offload_bytes if fresh.disk_mb_per_s else 0,
        offload_mb_per_s=stepped(me.offload_mb_per_s, fresh.disk_mb_per_s),
        sparing=fresh.sparing,
        readings=_readings(me.readings, fresh.readings),
    )


def _readings(old: Readings, new: Readings) -> Readings:
    """Return the readings to advertise. One that is not listed here is advertised at any change."""
    resident_noise_mb = max(RESIDENT_MB, (old.resident_mb or 0) * RESIDENT_PERCENT // 100)
    return updated(
        new,
        memory_pressure_percent=_steadied(
            old.memory_pressure_percent, new.memory_pressure_percent, PRESSURE_POINTS
        ),
        resident_mb=_steadied(old.resident_mb, new.resident_mb, resident_noise_mb),
    )


def _steadied(advertised: int | None, fresh: int | None, noise: int) -> int | None:
    """Keep the advertised value within `noise` of it. A return to 0 or None is always news."""
    is_noise = advertised is not None and fresh and abs(fresh - advertised) <= noise
    return advertised if is_noise else fresh


def with_links(
    me: DeviceRecord,
    measured: Iterable[MeasuredLink],
    present: Collection[NodeId],
    assumed: tuple[int, int],
) -> DeviceRecord:
    """Return this device's record after a measurement of its links.

    `present` includes this device. A link that is not advertised counts as `assumed` (round trip in
    microseconds, MB/s), so one that measures like that is left out. `probed` is set once and stays,
    because a later device measures its own links. No decision depends on the 99th percentile, so
    its change alone is not advertised. A link that is not measured now keeps its values.
    """
    advertised = {link.node: link for link in me.links if link.node in present}
    known = [link for link in measured if link.node in present]
    for link in known:
        before = advertised.get(link.node)
        rtt_us, mb_per_s = (before.rtt_us, before.mb_per_s) if before else assumed
        fresh_us = stepped(rtt_us, min(max(RTT_US_MIN, link.rtt_us), RTT_US_MAX // 2))
        fresh_mb = stepped(mb_per_s, min(link.mb_per_s or mb_per_s, MB_PER_S_MAX // 2))
        if (fresh_us, fresh_mb) != (rtt_us, mb_per_s) and (before or len(advertised) < LINKS_MAX):
            p99_us = max(fresh_us, min(stepped_speed(link.rtt_p99_us), RTT_US_MAX))
            advertised[link.node] = MeasuredLink(link.node, fresh_us, p99_us, fresh_mb)
    all_known = 0 < min(len(present) - 1, LINKS_MAX) <= len(known)
    return updated(me, links=tuple(sorted(advertised.values())), probed=me.probed or all_known)


class RateMeter:
    """Smooths the rates of this device's requests for one model, for `/status`."""

    def __init__(self) -> None:
        self.due = float("inf")
        """A rate may have decayed out of its band by this time."""
        self._rates = [0.0] * len(Rates._fields)
        self._at = 0.0

    def count(self, used: RequestsCounted, now: float) -> None:
        """Add the requests and tokens since the engine's last report."""
        fresh = used.requests, used.prompt_tokens, used.tokens
        self._rates = [
            rate + count * PER_HOUR for rate, count in zip(self._decayed(now), fresh, strict=True)
        ]
        self._at = now

    def rates(self, advertised: Rates, now: float) -> Rates:
        """Return the rates to advertise now, given those that are advertised."""
        rates = map(stepped, advertised, self._decayed(now))
        asked = Rates(*(min(RATE_MAX, rate) for rate in rates))
        self.due = now + CHECK_S if any(asked) else float("inf")
        return asked

    def _decayed(self, now: float) -> list[float]:
        left = 0.5 ** ((now - self._at) / HALF_LIFE_S)
        return [rate * left for rate in self._rates]
